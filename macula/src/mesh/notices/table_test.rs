use macula_proto::{PublicKey, Realm, SecretKey, Signer as _};
use macula_transport::Authority;
use proptest::prelude::*;

use super::*;
use crate::mesh::notices::fingerprint;

const NOW: UnixMillis = UnixMillis(1_800_000_000_000);

/// Returns the time `seconds` after [`NOW`].
fn at(seconds: u64) -> UnixMillis {
    UnixMillis(NOW.0 + seconds * 1_000)
}

fn key(node: u8) -> PublicKey {
    SecretKey::from_seed([node; 32]).public_key()
}

fn id(node: u8) -> NodeId {
    key(node).node_id()
}

fn realm(name: &str) -> Claims {
    Claims { realms: Some(vec![name.parse::<Realm>().unwrap()]), ..Claims::default() }
}

/// Returns a 30-day certificate that starts `issued` seconds after [`NOW`].
fn certificate(authority: &Authority, node: u8, issued: u64, claims: &Claims) -> Notice {
    let until = at(issued + 30 * 24 * 3_600);
    let certificate = authority.certify(&key(node), claims, at(issued), until).unwrap();
    Notice::certificate(&[certificate]).unwrap()
}

fn said(authority: &Authority, when: u64, statement: Statement) -> Notice {
    Notice::statement(authority.secret(), at(when), &statement).unwrap()
}

fn revoked(authority: &Authority, when: u64, node: u8) -> Notice {
    said(authority, when, Statement::Revoked { node: id(node), is_lifted: false })
}

fn table(authority: &Authority) -> Table {
    let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
    Table::new(Base { trust, is_closed: false }).unwrap()
}

fn member(name: &str) -> Standing {
    Standing::Member(Arc::new(realm(name)))
}

#[test]
fn a_revoked_node_is_out_until_it_has_a_newer_certificate_or_the_word_is_taken_back() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert_eq!(table.standing(&id(1)), Standing::Open);
    assert_eq!(table.take(NOW, &certificate(&authority, 1, 0, &realm("a"))), Ok(true));
    assert_eq!(table.standing(&id(1)), member("a"));

    assert_eq!(table.take(NOW, &revoked(&authority, 5, 1)), Ok(true));
    assert_eq!(table.standing(&id(1)), Standing::Revoked);
    assert_eq!(table.rules().barred, [id(1)].into());
    assert_eq!(table.take(NOW, &certificate(&authority, 1, 4, &realm("b"))), Ok(true));
    assert_eq!(table.standing(&id(1)), Standing::Revoked, "the certificate predates the revocation");
    assert_eq!(table.take(NOW, &certificate(&authority, 1, 6, &realm("b"))), Ok(true));
    assert_eq!((table.standing(&id(1)), table.rules().barred), (member("b"), BTreeSet::new()));

    assert_eq!(table.take(NOW, &revoked(&authority, 8, 1)), Ok(true));
    assert_eq!(table.take(NOW, &revoked(&authority, 7, 1)), Err(Refused::Outdated));
    assert_eq!(table.standing(&id(1)), Standing::Revoked);
    let lifted = Statement::Revoked { node: id(1), is_lifted: true };
    assert_eq!(table.take(NOW, &said(&authority, 9, lifted)), Ok(true));
    assert_eq!((table.standing(&id(1)), table.rules().revoked), (member("b"), HashMap::new()));
}

#[test]
fn what_no_authority_of_the_mesh_says_changes_nothing() {
    let authority = Authority::generate("home");
    let foreign = Authority::generate("home");
    let mut table = table(&authority);
    let before = (table.sum(), table.changes());
    for notice in [certificate(&foreign, 1, 0, &realm("a")), revoked(&foreign, 5, 1)] {
        assert_eq!(table.take(NOW, &notice), Err(Refused::UnknownAuthority));
        assert_eq!(table.take(NOW, &notice), Ok(false), "the notice is not verified again");
    }
    assert_eq!((table.sum(), table.changes()), before);
    assert_eq!(table.standing(&id(1)), Standing::Open);
}

#[test]
fn a_closed_mesh_knows_nobody_without_a_certificate() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert!(matches!(table.rules().trust, Trust::Open));
    table.take(NOW, &said(&authority, 1, Statement::Closed { is_lifted: false })).unwrap();
    assert_eq!(table.standing(&id(1)), Standing::Unknown);
    assert!(matches!(table.rules().trust, Trust::Authority { .. }));
}

#[test]
fn an_authority_is_heard_by_whichever_holder_it_speaks_although_the_clock_of_one_is_ahead() {
    let old = Authority::generate("old");
    let new = Authority::generate("new");
    let mut table = table(&old);
    let says = |table: &mut Table, authority: &Authority, statement: Statement| {
        let date = table.date(NOW, &authority.id(), &statement);
        let notice = Notice::statement(authority.secret(), date, &statement).unwrap();
        assert_eq!(table.take(NOW, &notice), Ok(true));
    };
    table.take(NOW, &said(&old, 3_600, Statement::Closed { is_lifted: true })).unwrap();
    says(&mut table, &old, Statement::Closed { is_lifted: false });
    assert!(table.is_closed());
    table.take(NOW, &said(&old, 3_600, Statement::Authority(new.certificate().clone()))).unwrap();
    says(&mut table, &new, Statement::Revoked { node: id(1), is_lifted: false });
    assert_eq!(table.standing(&id(1)), Standing::Revoked);
}

#[test]
fn an_authority_that_was_retired_while_the_clock_was_ahead_stays_retired() {
    let [first, second, third] = ["first", "second", "third"].map(Authority::generate);
    let roots = [&first, &second, &third].map(|authority| authority.certificate().clone()).to_vec();
    let mut table = Table::new(Base::of(Trust::Authority { roots, crls: Vec::new() })).unwrap();
    let ahead = 365 * 24 * 3_600;
    table.take(NOW, &said(&first, ahead, Statement::Authority(second.certificate().clone()))).unwrap();
    table.take(NOW, &said(&second, ahead + 1, Statement::Retired(fingerprint(first.certificate())))).unwrap();
    let retired = Statement::Retired(fingerprint(second.certificate()));
    let date = table.date(NOW, &third.id(), &retired);
    table.take(NOW, &Notice::statement(third.secret(), date, &retired).unwrap()).unwrap();
    assert_eq!(table.authorities(), [third.certificate().clone()]);
}

#[test]
fn a_new_authority_takes_over_from_an_old_one() {
    let old = Authority::generate("old");
    let new = Authority::generate("new");
    let mut table = table(&old);
    let theirs = certificate(&new, 2, 5, &realm("b"));
    assert_eq!(table.take(NOW, &theirs), Err(Refused::UnknownAuthority));
    table.take(NOW, &said(&old, 1, Statement::Authority(new.certificate().clone()))).unwrap();
    assert_eq!(table.take(NOW, &theirs), Ok(true), "its authority is trusted now");
    table.take(NOW, &certificate(&old, 1, 5, &realm("a"))).unwrap();
    table.take(NOW, &revoked(&old, 6, 3)).unwrap();

    table.take(NOW, &said(&new, 7, Statement::Retired(fingerprint(old.certificate())))).unwrap();
    assert_eq!(table.authorities(), [new.certificate().clone()]);
    assert_eq!((table.standing(&id(1)), table.standing(&id(2))), (Standing::Open, member("b")));
    assert_eq!(table.standing(&id(3)), Standing::Revoked, "earlier statements stay valid");
    for date in [8, 6] {
        assert_eq!(table.take(NOW, &revoked(&old, date, 2)), Err(Refused::Outdated), "dated {date}");
    }
    assert_eq!(table.standing(&id(2)), member("b"), "later statements are ignored");
}

#[test]
fn of_a_compromised_authority_only_that_counts_which_was_known() {
    let [old, new, foreign] = ["old", "new", "foreign"].map(Authority::generate);
    let holder = Claims { roles: vec![AUTHORITY_ROLE.into(), "sensor".into()], ..realm("a") };
    let mut table = table(&old);
    table.take(NOW, &certificate(&old, 1, 0, &holder)).unwrap();
    // A postdated statement that arrives before the compromise is announced.
    let tomorrow = said(&old, 24 * 3_600, Statement::Authority(foreign.certificate().clone()));
    table.take(NOW, &tomorrow).unwrap();
    table.take(NOW, &said(&old, 1, Statement::Authority(new.certificate().clone()))).unwrap();
    let compromised = Statement::Compromised(fingerprint(old.certificate()));
    assert_eq!(table.take(NOW, &said(&new, 2, compromised)), Ok(true));
    assert_eq!(table.authorities(), [old.certificate().clone(), new.certificate().clone()]);
    assert_eq!(table.compromised_since(), Some(at(2)));

    let later = [
        certificate(&old, 2, 0, &realm("a")),
        certificate(&old, 1, 1, &realm("b")),
        revoked(&old, 1, 1),
        said(&old, 1, Statement::Retired(fingerprint(new.certificate()))),
        said(&old, 1, Statement::Closed { is_lifted: true }),
    ];
    let before = table.hashes();
    assert!(later.iter().all(|notice| table.take(NOW, notice) == Err(Refused::Outdated)));
    assert_eq!(table.hashes(), before);
    assert_eq!(table.standing(&id(1)), Standing::Member(Arc::new(holder)));
    let renewable = table.renewable(&id(1)).unwrap();
    assert_eq!(renewable.claims.roles, ["sensor"], "an old certificate does not grant the new key");
    table.take(NOW, &said(&new, 3, Statement::Retired(fingerprint(old.certificate())))).unwrap();
    assert_eq!((table.authorities(), table.compromised_since()), (vec![new.certificate().clone()], None));
}

#[test]
fn realm_keys_have_the_number_that_was_said_last() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert_eq!(table.realm_keys(), (0, UnixMillis(0)));
    for (when, number) in [(1, 1), (3, 2), (2, 7)] {
        let _ = table.take(NOW, &said(&authority, when, Statement::RealmKeys { number, since: at(when) }));
    }
    assert_eq!(table.realm_keys(), (2, at(3)));
}

#[test]
fn a_postdated_certificate_ranks_last_until_its_date() {
    const YEAR: u64 = 365 * 24 * 3_600;
    let authority = Authority::generate("home");
    let current = certificate(&authority, 1, 0, &realm("a"));
    let postdated = certificate(&authority, 1, YEAR, &realm("b"));
    for order in [[&current, &postdated], [&postdated, &current]] {
        let mut table = table(&authority);
        for notice in order {
            table.take(NOW, notice).unwrap();
        }
        assert_eq!(table.standing(&id(1)), member("a"));
        assert_eq!(table.take(at(YEAR), &postdated), Ok(true), "this node's clock was behind");
    }
}

#[test]
fn a_table_remembers_expired_certificates_and_judges_again_when_its_files_change() {
    let authority = Authority::generate("home");
    let other = Authority::generate("other");
    let mut table = table(&authority);
    let old = certificate(&authority, 1, 0, &realm("a"));
    assert_eq!(table.take(at(200 * 24 * 3_600), &old), Ok(true));
    table.take(NOW, &certificate(&authority, 2, 0, &realm("a"))).unwrap();
    let before = table.changes();
    let trust = Trust::Authority { roots: vec![other.certificate().clone()], crls: Vec::new() };
    table.set_base(NOW, Base::of(trust)).unwrap();
    assert_eq!((table.standing(&id(2)), table.len()), (Standing::Open, 0));
    assert!(table.changes().standings > before.standings);
}

#[test]
fn a_certificate_makes_one_notice_whatever_is_shown_with_it() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    let own = authority.certify(&key(1), &realm("a"), at(0), at(9_000)).unwrap();
    let shown = [own.clone(), authority.certificate().clone()];
    assert_eq!(table.needed_of(&shown), [own]);
    assert_eq!(table.take(NOW, &Notice::certificate(&shown).unwrap()), Err(Refused::Garbage));
    assert_eq!(table.take(NOW, &Notice::certificate(&shown[..1]).unwrap()), Ok(true));
}

/// Returns certificates and statements about three nodes, from two authorities of which the first endorses
/// the second.
fn notices(first: &Authority, second: &Authority) -> Vec<Notice> {
    let mut notices = vec![
        said(first, 2, Statement::Authority(second.certificate().clone())),
        said(first, 3, Statement::Closed { is_lifted: false }),
        said(second, 6, Statement::Closed { is_lifted: true }),
    ];
    for (n, authority) in [first, second].into_iter().enumerate() {
        for node in 1..=3 {
            for issued in [1, 4, 7] {
                notices.push(certificate(authority, node, issued + n as u64, &realm("a")));
            }
            notices.push(revoked(authority, 3 + u64::from(node) + n as u64, node));
        }
        let lifted = Statement::Revoked { node: id(1), is_lifted: true };
        notices.push(said(authority, 8 + n as u64, lifted));
    }
    notices
}

/// Inserts `notices` in order, repeating until none is new.
fn tell(table: &mut Table, notices: &[Notice]) {
    let mut is_news = true;
    while is_news {
        is_news = false;
        for notice in notices {
            is_news |= table.take(NOW, notice) == Ok(true);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_order_and_the_number_of_tellings_do_not_matter(
        order in proptest::collection::vec(0..29_usize, 1..60),
        endings in 0..3_usize,
    ) {
        let first = Authority::generate("first");
        let second = Authority::generate("second");
        let all = notices(&first, &second);
        let told: Vec<Notice> = order.iter().filter_map(|n| all.get(*n).cloned()).collect();
        let sorted: Vec<Notice> = all.into_iter().filter(|notice| told.contains(notice)).collect();
        let mut one = table(&first);
        let mut other = table(&first);
        tell(&mut one, &told);
        tell(&mut other, &sorted);
        // Every node sends these last.
        let over = fingerprint(first.certificate());
        let over = [said(&second, 8, Statement::Compromised(over)), said(&second, 9, Statement::Retired(over))];
        tell(&mut one, &over[..endings]);
        tell(&mut other, &over[..endings]);
        prop_assert_eq!(one.hashes(), other.hashes());
        prop_assert_eq!(one.sum(), other.sum());
        prop_assert_eq!(one.authorities(), other.authorities());
        prop_assert_eq!(one.is_closed(), other.is_closed());
        for node in 1..=3 {
            prop_assert_eq!(one.standing(&id(node)), other.standing(&id(node)));
        }
        // In gossip order, a single pass suffices.
        let mut third = table(&first);
        let passed_on: Vec<Notice> = one.in_order().cloned().collect();
        passed_on.iter().for_each(|notice| { let _ = third.take(NOW, notice); });
        prop_assert_eq!(third.hashes(), one.hashes());
    }
}
