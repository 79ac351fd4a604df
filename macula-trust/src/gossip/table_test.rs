use macula_proto::{PublicKey, Realm, SecretKey, Signer as _, SystemClock};
use macula_transport::Authority;
use proptest::prelude::*;

use super::*;
use crate::gossip::{GossipFile, SaveMode, TrustStore, fingerprint};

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

fn signed(authority: &Authority, when: u64, statement: Statement) -> Notice {
    Notice::statement(authority.secret(), at(when), &statement).unwrap()
}

fn revoked(authority: &Authority, when: u64, node: u8) -> Notice {
    signed(authority, when, Statement::Revoked { node: id(node), is_lifted: false })
}

fn table(authority: &Authority) -> Table {
    let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
    Table::new(TrustAnchors { trust, is_closed: false }).unwrap()
}

fn member(name: &str) -> NodeStatus {
    NodeStatus::Member(Arc::new(realm(name)))
}

#[test]
fn revocation_lasts_until_lifted_or_superseded() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert_eq!(table.status(&id(1)), NodeStatus::Open);
    assert_eq!(table.accept(NOW, &certificate(&authority, 1, 0, &realm("a"))), Ok(true));
    assert_eq!(table.status(&id(1)), member("a"));

    assert_eq!(table.accept(NOW, &revoked(&authority, 5, 1)), Ok(true));
    assert_eq!(table.status(&id(1)), NodeStatus::Revoked);
    assert_eq!(table.rules().barred, [id(1)].into());
    assert_eq!(table.accept(NOW, &certificate(&authority, 1, 4, &realm("b"))), Ok(true));
    assert_eq!(table.status(&id(1)), NodeStatus::Revoked, "the certificate predates the revocation");
    assert_eq!(table.accept(NOW, &certificate(&authority, 1, 6, &realm("b"))), Ok(true));
    assert_eq!((table.status(&id(1)), table.rules().barred), (member("b"), BTreeSet::new()));

    assert_eq!(table.accept(NOW, &revoked(&authority, 8, 1)), Ok(true));
    assert_eq!(table.accept(NOW, &revoked(&authority, 7, 1)), Err(NoticeError::Outdated));
    assert_eq!(table.status(&id(1)), NodeStatus::Revoked);
    let lifted = Statement::Revoked { node: id(1), is_lifted: true };
    assert_eq!(table.accept(NOW, &signed(&authority, 9, lifted)), Ok(true));
    assert_eq!((table.status(&id(1)), table.rules().revoked), (member("b"), HashMap::new()));
}

#[test]
fn only_a_change_that_takes_no_right_away_is_saved_late() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    let with_role = |node, issued, role: &str| {
        certificate(&authority, node, issued, &Claims { roles: vec![role.into()], ..Claims::default() })
    };
    for (notices, urgency) in [
        (vec![signed(&authority, 1, Statement::Closed { is_lifted: false })], Urgency::Urgent),
        (vec![with_role(1, 0, "scope.van")], Urgency::NewSite),
        (vec![with_role(1, 1, "scope.van")], Urgency::Renewal),
        (vec![with_role(1, 2, "scope.shop")], Urgency::Urgent),
        (vec![with_role(2, 0, AUTHORITY_ROLE)], Urgency::Urgent),
        (vec![revoked(&authority, 5, 2), with_role(1, 3, "scope.shop")], Urgency::Urgent),
    ] {
        notices.iter().for_each(|notice| assert_eq!(table.accept(NOW, notice), Ok(true)));
        assert_eq!([table.take_gossip_urgency(), table.take_gossip_urgency()], [Some(urgency), None]);
        assert_eq!(table.take_additions(), (urgency < Urgency::Urgent).then_some(notices));
    }
}

#[test]
fn a_new_site_is_appended_to_a_large_file_and_a_revocation_replaces_it() {
    let authority = Authority::generate("home");
    let directory = tempfile::tempdir().unwrap();
    let file = GossipFile::new(directory.path().join("notices"));
    let open = || {
        let anchors = table(&authority).anchors;
        TrustStore::new(anchors, Arc::new(SystemClock::default()), Some(file.clone())).unwrap()
    };
    let site = |node| {
        certificate(
            &authority,
            node,
            0,
            &Claims { roles: vec![format!("scope.{node}")], ..Claims::default() },
        )
    };
    let store = open();
    store.announce(&signed(&authority, 1, Statement::Closed { is_lifted: false })).unwrap();
    (0..50).for_each(|node| store.announce(&site(node)).unwrap());
    store.write(SaveMode::Append).unwrap();

    for (notice, node, has_journal) in [(site(50), 50, true), (revoked(&authority, 5, 7), 7, false)] {
        store.announce(&notice).unwrap();
        store.write(SaveMode::Append).unwrap();
        assert_eq!(file.has_journal(), has_journal);
        assert_eq!((open().status(&id(node)), open().enrolled().len()), (store.status(&id(node)), 51));
    }
}

#[test]
fn foreign_notices_are_rejected() {
    let authority = Authority::generate("home");
    let foreign = Authority::generate("home");
    let mut table = table(&authority);
    let before = (table.sum(), table.changes());
    for notice in [certificate(&foreign, 1, 0, &realm("a")), revoked(&foreign, 5, 1)] {
        assert_eq!(table.accept(NOW, &notice), Err(NoticeError::UnknownAuthority));
        assert_eq!(table.accept(NOW, &notice), Ok(false), "the notice is not verified again");
    }
    assert_eq!((table.sum(), table.changes()), before);
    assert_eq!(table.status(&id(1)), NodeStatus::Open);
}

#[test]
fn uncertified_node_is_unknown_in_closed_mesh() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert!(matches!(table.rules().trust, Trust::Open));
    table.accept(NOW, &signed(&authority, 1, Statement::Closed { is_lifted: false })).unwrap();
    assert_eq!(table.status(&id(1)), NodeStatus::Unknown);
    assert!(matches!(table.rules().trust, Trust::Authority { .. }));
}

#[test]
fn new_statement_supersedes_postdated_one() {
    let old = Authority::generate("old");
    let new = Authority::generate("new");
    let mut table = table(&old);
    let signs = |table: &mut Table, authority: &Authority, statement: Statement| {
        let date = table.date(NOW, &authority.id(), &statement);
        let notice = Notice::statement(authority.secret(), date, &statement).unwrap();
        assert_eq!(table.accept(NOW, &notice), Ok(true));
    };
    table.accept(NOW, &signed(&old, 3_600, Statement::Closed { is_lifted: true })).unwrap();
    signs(&mut table, &old, Statement::Closed { is_lifted: false });
    assert!(table.is_closed());
    table.accept(NOW, &signed(&old, 3_600, Statement::Authority(new.certificate().clone()))).unwrap();
    signs(&mut table, &new, Statement::Revoked { node: id(1), is_lifted: false });
    assert_eq!(table.status(&id(1)), NodeStatus::Revoked);
}

#[test]
fn an_authority_that_was_retired_while_the_clock_was_ahead_stays_retired() {
    let [first, second, third] = ["first", "second", "third"].map(Authority::generate);
    let roots = [&first, &second, &third].map(|authority| authority.certificate().clone()).to_vec();
    let mut table = Table::new(TrustAnchors::of(Trust::Authority { roots, crls: Vec::new() })).unwrap();
    let ahead = 365 * 24 * 3_600;
    table.accept(NOW, &signed(&first, ahead, Statement::Authority(second.certificate().clone()))).unwrap();
    table
        .accept(NOW, &signed(&second, ahead + 1, Statement::Retired(fingerprint(first.certificate()))))
        .unwrap();
    let retired = Statement::Retired(fingerprint(second.certificate()));
    let date = table.date(NOW, &third.id(), &retired);
    table.accept(NOW, &Notice::statement(third.secret(), date, &retired).unwrap()).unwrap();
    assert_eq!(table.authorities(), [third.certificate().clone()]);
}

#[test]
fn a_new_authority_takes_over_from_an_old_one() {
    let old = Authority::generate("old");
    let new = Authority::generate("new");
    let mut table = table(&old);
    let theirs = certificate(&new, 2, 5, &realm("b"));
    assert_eq!(table.accept(NOW, &theirs), Err(NoticeError::UnknownAuthority));
    table.accept(NOW, &signed(&old, 1, Statement::Authority(new.certificate().clone()))).unwrap();
    assert_eq!(table.accept(NOW, &theirs), Ok(true), "its authority is trusted now");
    table.accept(NOW, &certificate(&old, 1, 5, &realm("a"))).unwrap();
    table.accept(NOW, &revoked(&old, 6, 3)).unwrap();

    table.accept(NOW, &signed(&new, 7, Statement::Retired(fingerprint(old.certificate())))).unwrap();
    assert_eq!(table.authorities(), [new.certificate().clone()]);
    assert_eq!((table.status(&id(1)), table.status(&id(2))), (NodeStatus::Open, member("b")));
    assert_eq!(table.status(&id(3)), NodeStatus::Revoked, "earlier statements stay valid");
    for date in [8, 6] {
        assert_eq!(table.accept(NOW, &revoked(&old, date, 2)), Err(NoticeError::Outdated), "dated {date}");
    }
    assert_eq!(table.status(&id(2)), member("b"), "later statements are ignored");
}

#[test]
fn compromised_authority_cannot_add_notices() {
    let [old, new, foreign] = ["old", "new", "foreign"].map(Authority::generate);
    let holder = Claims { roles: vec![AUTHORITY_ROLE.into(), "sensor".into()], ..realm("a") };
    let mut table = table(&old);
    table.accept(NOW, &certificate(&old, 1, 0, &holder)).unwrap();
    // A postdated statement that arrives before the compromise is announced.
    let tomorrow = signed(&old, 24 * 3_600, Statement::Authority(foreign.certificate().clone()));
    table.accept(NOW, &tomorrow).unwrap();
    table.accept(NOW, &signed(&old, 1, Statement::Authority(new.certificate().clone()))).unwrap();
    let compromised = Statement::Compromised(fingerprint(old.certificate()));
    assert_eq!(table.accept(NOW, &signed(&new, 2, compromised)), Ok(true));
    assert_eq!(table.authorities(), [old.certificate().clone(), new.certificate().clone()]);
    assert_eq!(table.compromised_since(), Some(at(2)));

    let later = [
        certificate(&old, 2, 0, &realm("a")),
        certificate(&old, 1, 1, &realm("b")),
        revoked(&old, 1, 1),
        signed(&old, 1, Statement::Retired(fingerprint(new.certificate()))),
        signed(&old, 1, Statement::Closed { is_lifted: true }),
    ];
    let before = table.hashes();
    assert!(later.iter().all(|notice| table.accept(NOW, notice) == Err(NoticeError::Outdated)));
    assert_eq!(table.hashes(), before);
    assert_eq!(table.status(&id(1)), NodeStatus::Member(Arc::new(holder)));
    let renewable = table.renewable(&id(1)).unwrap();
    assert_eq!(renewable.claims.roles, ["sensor"], "an old certificate does not grant the new key");
    table.accept(NOW, &signed(&new, 3, Statement::Retired(fingerprint(old.certificate())))).unwrap();
    assert_eq!((table.authorities(), table.compromised_since()), (vec![new.certificate().clone()], None));
}

#[test]
fn latest_realm_key_number_wins() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert_eq!(table.realm_keys(), (0, UnixMillis(0)));
    for (when, number) in [(1, 1), (3, 2), (2, 7)] {
        let _ =
            table.accept(NOW, &signed(&authority, when, Statement::RealmKeys { number, since: at(when) }));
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
            table.accept(NOW, notice).unwrap();
        }
        assert_eq!(table.status(&id(1)), member("a"));
        assert_eq!(table.accept(at(YEAR), &postdated), Ok(true), "this node's clock was behind");
    }
}

#[test]
fn expired_certificates_are_retained_until_anchors_change() {
    let authority = Authority::generate("home");
    let other = Authority::generate("other");
    let mut table = table(&authority);
    let old = certificate(&authority, 1, 0, &realm("a"));
    assert_eq!(table.accept(at(200 * 24 * 3_600), &old), Ok(true));
    table.accept(NOW, &certificate(&authority, 2, 0, &realm("a"))).unwrap();
    let before = table.changes();
    let trust = Trust::Authority { roots: vec![other.certificate().clone()], crls: Vec::new() };
    table.set_anchors(NOW, TrustAnchors::of(trust)).unwrap();
    assert_eq!((table.status(&id(2)), table.len()), (NodeStatus::Open, 0));
    assert!(table.changes().statuses > before.statuses);
}

#[test]
fn only_minimal_chains_are_accepted() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    let own = authority.certify(&key(1), &realm("a"), at(0), at(9_000)).unwrap();
    let shown = [own.clone(), authority.certificate().clone()];
    assert_eq!(table.minimal_chain(&shown), [own]);
    assert_eq!(table.accept(NOW, &Notice::certificate(&shown).unwrap()), Err(NoticeError::Garbage));
    assert_eq!(table.accept(NOW, &Notice::certificate(&shown[..1]).unwrap()), Ok(true));
}

/// Returns certificates and statements about three nodes, signed by two authorities. `first` endorses
/// `second`.
fn notices(first: &Authority, second: &Authority) -> Vec<Notice> {
    let mut notices = vec![
        signed(first, 2, Statement::Authority(second.certificate().clone())),
        signed(first, 3, Statement::Closed { is_lifted: false }),
        signed(second, 6, Statement::Closed { is_lifted: true }),
    ];
    for (n, authority) in [first, second].into_iter().enumerate() {
        for node in 1..=3 {
            for issued in [1, 4, 7] {
                notices.push(certificate(authority, node, issued + n as u64, &realm("a")));
            }
            notices.push(revoked(authority, 3 + u64::from(node) + n as u64, node));
        }
        let lifted = Statement::Revoked { node: id(1), is_lifted: true };
        notices.push(signed(authority, 8 + n as u64, lifted));
    }
    notices
}

/// Inserts `notices` in order, repeating until none is new.
fn insert_all(table: &mut Table, notices: &[Notice]) {
    let mut is_new = true;
    while is_new {
        is_new = false;
        for notice in notices {
            is_new |= table.accept(NOW, notice) == Ok(true);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn tables_converge_in_any_order(
        order in proptest::collection::vec(0..29_usize, 1..60),
        endings in 0..3_usize,
    ) {
        let first = Authority::generate("first");
        let second = Authority::generate("second");
        let all = notices(&first, &second);
        let received: Vec<Notice> = order.iter().filter_map(|n| all.get(*n).cloned()).collect();
        let sorted: Vec<Notice> = all.into_iter().filter(|notice| received.contains(notice)).collect();
        let mut one = table(&first);
        let mut other = table(&first);
        insert_all(&mut one, &received);
        insert_all(&mut other, &sorted);
        // Compromises and retirements are always gossiped last, so they are not shuffled.
        let over = fingerprint(first.certificate());
        let over = [signed(&second, 8, Statement::Compromised(over)), signed(&second, 9, Statement::Retired(over))];
        insert_all(&mut one, &over[..endings]);
        insert_all(&mut other, &over[..endings]);
        prop_assert_eq!(one.hashes(), other.hashes());
        prop_assert_eq!(one.sum(), other.sum());
        prop_assert_eq!(one.authorities(), other.authorities());
        prop_assert_eq!(one.is_closed(), other.is_closed());
        for node in 1..=3 {
            prop_assert_eq!(one.status(&id(node)), other.status(&id(node)));
        }
        // A new table accepts all notices in a single pass if they arrive in gossip order.
        let mut third = table(&first);
        let passed_on: Vec<Notice> = one.in_order().cloned().collect();
        passed_on.iter().for_each(|notice| { let _ = third.accept(NOW, notice); });
        prop_assert_eq!(third.hashes(), one.hashes());
    }
}

#[test]
fn a_recent_sum_identifies_the_notices_that_a_peer_has_missed() {
    let authority = Authority::generate("home");
    let [mut server, mut site] = [table(&authority), table(&authority)];
    for node in 1..10 {
        let notice = certificate(&authority, node, 0, &realm("a"));
        server.accept(NOW, &notice).unwrap();
        site.accept(NOW, &notice).unwrap();
    }
    for renewal in [1, 2] {
        server.accept(NOW, &certificate(&authority, 1, renewal, &realm("a"))).unwrap();
    }
    server.accept(NOW, &revoked(&authority, 5, 2)).unwrap();
    let missed = server.added_since(site.sum());
    assert_eq!(missed.len(), 2);
    missed.iter().for_each(|notice| assert_eq!(site.accept(NOW, notice), Ok(true)));
    assert_eq!(site.sum(), server.sum());

    site.accept(NOW, &revoked(&authority, 6, 3)).unwrap();
    assert!(server.added_since(site.sum()).is_empty(), "only a full comparison finds the site's notice");
}

#[test]
fn a_revoked_node_is_no_member_but_stays_enrolled() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    let notice = certificate(&authority, 1, 0, &realm("a"));
    table.accept(NOW, &notice).unwrap();
    assert_eq!(table.members(), [(id(1), Arc::new(realm("a")))]);
    assert_eq!((table.hashes(), table.expires(&id(1))), (vec![notice.hash()], Some(at(30 * 24 * 3_600))));
    table.accept(NOW, &revoked(&authority, 5, 1)).unwrap();
    assert_eq!((table.members(), table.enrolled()), (Vec::new(), vec![id(1)]));
}

#[test]
fn a_certificate_changes_the_admission_rules_only_if_it_ends_a_revocation() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    table.accept(NOW, &revoked(&authority, 5, 1)).unwrap();
    let mut changes_of = |issued, name| {
        let before = table.changes();
        table.accept(NOW, &certificate(&authority, 1, issued, &realm(name))).unwrap();
        (table.changes().statuses > before.statuses, table.changes().rules > before.rules)
    };
    assert_eq!(changes_of(6, "a"), (true, true));
    assert_eq!(changes_of(7, "a"), (false, false));
    assert_eq!(changes_of(8, "b"), (true, false));
}

#[test]
fn replacing_the_anchors_counts_as_a_change_of_everything() {
    let authority = Authority::generate("home");
    let mut table = table(&authority);
    assert!(table.has_had(&fingerprint(authority.certificate())) && !table.has_no_authority());
    table.set_anchors(NOW, TrustAnchors::of(Trust::Open)).unwrap();
    assert!(!table.has_had(&fingerprint(authority.certificate())) && table.has_no_authority());
    assert_eq!(table.changes(), Changes { notices: 1, statuses: 1, rules: 1, authorities: 1 });
}
