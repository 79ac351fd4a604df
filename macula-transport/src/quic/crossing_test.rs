use super::*;

const SMALL: NodeId = NodeId::from_bytes([1; 32]);
const LARGE: NodeId = NodeId::from_bytes([2; 32]);

#[test]
fn smaller_id_wins_simultaneous_dial() {
    let small = Crossings::new(SMALL);
    let large = Crossings::new(LARGE);
    let _dials = small.begin_dialling(LARGE, || false).unwrap();
    let _dials_too = large.begin_dialling(SMALL, || false).unwrap();
    assert!(small.begin_accepting(LARGE).is_none());
    assert!(large.begin_accepting(SMALL).is_some());
}

#[test]
fn incoming_hello_preempts_local_dial() {
    let small = Crossings::new(SMALL);
    let accepts = small.begin_accepting(LARGE).unwrap();
    assert!(small.begin_dialling(LARGE, || false).is_none());
    drop(accepts);
    assert!(small.begin_dialling(LARGE, || true).is_none(), "already connected");
    assert!(small.begin_dialling(LARGE, || false).is_some(), "disconnected again");
}

#[test]
fn nested_guard_keeps_outer_state() {
    let large = Crossings::new(LARGE);
    let dials = large.begin_dialling(SMALL, || false).unwrap();
    drop(large.begin_accepting(SMALL).unwrap());
    assert!(large.begin_dialling(SMALL, || false).is_none(), "the first dial is still in progress");
    drop(dials);
    assert!(large.begin_dialling(SMALL, || false).is_some());
}
