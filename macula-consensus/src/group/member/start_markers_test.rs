use macula_proto::NodeId;

use super::*;

fn started(starts: &StartMarkers, at: u64) -> StartMarkers {
    let mut starts = starts.clone();
    starts.begin(UnixMillis(at));
    starts
}

#[test]
fn copy_is_detected_by_a_missing_marker() {
    let voter = VoterId { node: NodeId::from_bytes([1; 32]), storage: 1 };
    let mut other = StartMarkers::new();
    let first = started(&StartMarkers::new(), 30);
    assert_eq!(other.see(voter, &first.own), 0);
    let second = started(&first, 50);
    assert_eq!(other.see(voter, &second.own), 30);
    let of_copy = started(&first, 70);
    assert_eq!(other.see(voter, &of_copy.own), 50, "a copy must not replace the known marker");
    assert!(misses(&of_copy.own, 50) && !misses(&second.own, 50) && !misses(&second.own, 30));
    assert_eq!(other.see(voter, &started(&of_copy, 90).own), 50, "not even after another restart");
    let mut trusted = of_copy;
    trusted.adopt([50, 50]);
    assert_eq!(trusted.own, [70, 50, 30]);
    assert_eq!(other.see(voter, &trusted.own), 50);
}

#[test]
fn truncated_history_and_clock_rollback_are_not_copies() {
    let many = (0..100).fold(StartMarkers::new(), |starts, at| started(&starts, at));
    assert_eq!(many.own.len(), OWN_MAX);
    assert!(!misses(&many.own, 3), "older than the retained markers");
    let back = started(&many, 0);
    assert_eq!(back.own[..2], [100, 99]);
    assert!(!misses(&back.own, 99));
}

#[test]
fn tracked_members_are_bounded() {
    let mut starts = StartMarkers::new();
    for storage in 1..100 {
        starts.see(VoterId { node: NodeId::from_bytes([1; 32]), storage }, &[storage]);
    }
    assert_eq!(starts.seen.len(), SEEN_MAX);
    assert!(starts.seen.values().all(|start| *start >= 84));
}
