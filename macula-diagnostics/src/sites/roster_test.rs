use std::sync::Arc;

use macula_membership::Incarnation;
use macula_proto::{Contact, Timestamp};

use super::*;

const VAN: NodeId = NodeId::from_bytes([1; 32]);
const SERVER: Occasion = Occasion { tracks_presence: true, is_final: false };

fn van(state: MemberState) -> Member {
    let tags = [("@name", "van"), ("@ver", "1.2.3")].map(|(key, value)| (key.into(), value.into()));
    let addrs = ["10.0.0.2:4000", "8.8.4.4:4000"].map(|addr| addr.parse().unwrap());
    Member {
        contact: Arc::new(Contact { id: VAN, addrs: addrs.into() }),
        state,
        incarnation: Incarnation(1),
        tags: Arc::new(tags.into()),
        instance: 1,
        since: Timestamp::default(),
    }
}

/// Shows the van in `state`, or not at all, and returns the importance of the change.
fn observe(roster: &mut Roster, state: Option<MemberState>, at_ms: u64) -> Unsaved {
    let present = state.filter(|state| state.is_present()).map(van);
    let gone = state.filter(|state| !state.is_present()).map(|state| (VAN, state));
    roster.observe(&present, &gone.into_iter().collect(), UnixMillis(at_ms));
    std::mem::take(&mut roster.unsaved)
}

fn with_live_van() -> Roster {
    let mut roster = Roster::default();
    roster.enrol(VAN);
    assert_eq!(observe(&mut roster, Some(MemberState::Alive), 10), Unsaved::Identity);
    roster
}

fn restarted(roster: &Roster, occasion: Occasion) -> Sighting {
    let mut loaded = Roster::decode(&roster.encode(occasion).unwrap(), &[]).unwrap();
    assert_eq!(observe(&mut loaded, None, 1_000), Unsaved::Nothing);
    loaded.entries[&VAN].sighting.clone()
}

#[test]
fn a_dead_node_was_last_seen_when_it_became_suspect() {
    let mut roster = with_live_van();
    assert_eq!(observe(&mut roster, Some(MemberState::Alive), 20), Unsaved::Nothing);
    assert_eq!(observe(&mut roster, Some(MemberState::Suspect), 30), Unsaved::Nothing);
    assert_eq!(observe(&mut roster, Some(MemberState::Dead), 40), Unsaved::Presence);
    assert_eq!(observe(&mut roster, None, 50), Unsaved::Nothing);
    let expected = Sighting {
        name: Some("van".into()),
        version: Some("1.2.3".into()),
        address: "8.8.4.4".parse().ok(),
        tags: Default::default(),
        at_ms: Some(30),
        is_approximate: false,
        has_left: false,
    };
    assert_eq!(restarted(&roster, SERVER), expected);
}

#[test]
fn flapping_changes_only_the_presence() {
    let mut roster = with_live_van();
    for state in [MemberState::Dead, MemberState::Alive, MemberState::Left, MemberState::Alive] {
        assert_eq!(observe(&mut roster, Some(state), 20), Unsaved::Presence);
        assert_eq!(restarted(&roster, SERVER).has_left, state == MemberState::Left);
    }
}

#[test]
fn a_time_that_later_sightings_would_not_replace_is_saved_as_approximate() {
    let mut roster = with_live_van();
    assert!(restarted(&roster, SERVER).is_approximate, "after a crash");
    assert!(!restarted(&roster, Occasion { is_final: true, ..SERVER }).is_approximate);
    observe(&mut roster, Some(MemberState::Dead), 20);
    assert!(restarted(&roster, Occasion { tracks_presence: false, is_final: true }).is_approximate);
}

#[test]
fn a_node_without_a_certificate_is_neither_saved_nor_kept() {
    let mut roster = Roster::default();
    assert_eq!(observe(&mut roster, Some(MemberState::Alive), 10), Unsaved::Nothing);
    observe(&mut roster, Some(MemberState::Dead), 20);
    assert_eq!((roster.entries.len(), roster.encode(SERVER)), (1, None));
    observe(&mut roster, None, 30);
    assert!(roster.entries.is_empty());
}

#[test]
fn merging_keeps_the_latest_details_and_never_changes_a_live_node() {
    let named =
        |name: &str, at_ms| Sighting { name: Some(name.into()), at_ms: Some(at_ms), ..Default::default() };
    let mut roster = with_live_van();
    roster.merge(&VAN, named("live", 99));
    observe(&mut roster, Some(MemberState::Dead), 20);
    roster.merge(&VAN, named("older", 15));
    assert_eq!(roster.entries[&VAN].sighting.name.as_deref(), Some("van"));
    roster.merge(&VAN, named("newer", 25));
    let seen = &roster.entries[&VAN].sighting;
    assert_eq!((seen.name.as_deref(), seen.at_ms), (Some("newer"), Some(25)));
    assert_eq!((seen.version.as_deref(), roster.unsaved), (Some("1.2.3"), Unsaved::Identity));
}

#[test]
fn retired_nodes_make_room_for_new_ones() {
    let mut roster = with_live_van();
    roster.prune(|_| true);
    for number in 1..ENTRIES_MAX {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
        roster.enrol(NodeId::from_bytes(bytes));
    }
    let new = NodeId::from_bytes([2; 32]);
    roster.enrol(new);
    assert!(roster.entries.contains_key(&VAN) && !roster.entries.contains_key(&new));
    roster.prune(|id| *id == VAN);
    roster.enrol(new);
    assert!(!roster.entries.contains_key(&VAN) && roster.entries.contains_key(&new));
}

#[test]
fn damaged_files_are_rejected() {
    for content in ["", "{}", r#"{"version":2,"sites":{}}"#, r#"{"version":1,"sites":{"x":{"seen":{}}}}"#] {
        assert!(Roster::decode(content.as_bytes(), &[]).is_err(), "{content}");
    }
}

#[test]
fn the_changes_have_only_the_nodes_that_have_come_or_gone() {
    let mut roster = with_live_van();
    roster.enrol(NodeId::from_bytes([99; 32]));
    roster.take_changes(SERVER).unwrap();
    let content = roster.encode(SERVER).unwrap();
    observe(&mut roster, Some(MemberState::Alive), 20);
    assert_eq!(roster.take_changes(SERVER), None);

    observe(&mut roster, Some(MemberState::Dead), 30);
    let change = roster.take_changes(SERVER).unwrap();
    assert_eq!(Roster::decode(&change, &[]).unwrap().entries.len(), 1);
    assert_eq!(Roster::decode(&content, &[change]).unwrap().entries, roster.entries);
}

#[test]
fn a_warning_survives_a_crash_until_it_is_cleared_or_expires() {
    let mut roster = with_live_van();
    let content = roster.encode(SERVER).unwrap();
    roster.warn(VAN, "lost".into(), UnixMillis(20));
    assert_eq!(roster.unsaved, Unsaved::Incident);
    let mut changes = vec![roster.take_changes(SERVER).unwrap()];
    let mut loaded = Roster::decode(&content, &changes).unwrap();
    assert_eq!(Vec::from_iter(loaded.warnings(UnixMillis(30))), ["lost"]);
    assert_eq!(loaded.warnings(UnixMillis(20 + WARNING_LIFETIME_MS)).count(), 0);

    loaded.clear_warnings();
    changes.extend(loaded.take_changes(SERVER));
    assert_eq!(Roster::decode(&content, &changes).unwrap().warnings(UnixMillis(30)).count(), 0);
}

#[test]
fn silent_sites_do_not_degrade_their_monitor() {
    for (checks, expected) in
        [(&["mesh"][..], SiteStatus::Healthy), (&["mesh", "disk"], SiteStatus::Degraded)]
    {
        let failed_checks = checks.iter().map(ToString::to_string).collect();
        let report = SiteReport { health: SiteHealth::Degraded, failed_checks, ..SiteReport::default() };
        assert_eq!(report.status_of_monitor(), expected);
    }
}
