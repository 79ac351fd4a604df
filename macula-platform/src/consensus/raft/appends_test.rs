use std::collections::VecDeque;

use super::is_exact;

#[test]
fn an_answer_is_not_taken_for_one_to_an_append_without_entries_behind_it() {
    // An entry, and what says that it is committed.
    let mut unanswered = VecDeque::from([8, 8]);
    assert!(!is_exact(&mut unanswered), "it would prove that the member follows since the second one");
    assert!(is_exact(&mut unanswered));
}

#[test]
fn an_answer_to_entries_counts_while_more_are_on_their_way() {
    let mut unanswered = VecDeque::from([8, 9]);
    assert!(is_exact(&mut unanswered));
    assert!(is_exact(&mut unanswered));
    assert!(unanswered.is_empty());
}
