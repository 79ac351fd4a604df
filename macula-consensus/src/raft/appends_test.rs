use std::collections::VecDeque;

use super::is_exact;

#[test]
fn response_is_dropped_if_an_empty_append_follows() {
    // An entry, followed by its commit notification.
    let mut unanswered = VecDeque::from([8, 8]);
    assert!(!is_exact(&mut unanswered), "it would be mistaken for the response to the second append");
    assert!(is_exact(&mut unanswered));
}

#[test]
fn response_counts_while_further_entries_are_in_flight() {
    let mut unanswered = VecDeque::from([8, 9]);
    assert!(is_exact(&mut unanswered));
    assert!(is_exact(&mut unanswered));
    assert!(unanswered.is_empty());
}
