use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

#[test]
fn detects_duplicates_and_ids_below_the_window() {
    let mut window = RequestWindow::default();
    let mut note = |number| window.note(RequestId(number));
    assert_eq!(note(0), Noted::Again);
    assert_eq!((note(1), note(1)), (Noted::New, Noted::Again));
    assert_eq!((note(4095), note(2), note(2)), (Noted::New, Noted::New, Noted::Again));
    assert_eq!((note(4096), note(63), note(64)), (Noted::New, Noted::Late, Noted::New));
    assert_eq!((note(u64::MAX), note(u64::MAX), note(4097)), (Noted::New, Noted::Again, Noted::Late));
}

#[test]
fn in_order_ids_use_one_word_and_stay_known() {
    let mut window = RequestWindow::default();
    assert!((1..100_000).all(|number| window.note(RequestId(number)) == Noted::New));
    assert_eq!(window.seen.len(), 1);
    assert_eq!(window.note(RequestId(7)), Noted::Again);
}

proptest! {
    #[test]
    fn window_matches_a_set(numbers in vec(prop_oneof![0..300u64, 0..20_000u64], 0..300)) {
        let mut window = RequestWindow::default();
        let mut seen = BTreeSet::from([0]);
        let mut late = 0;
        for number in numbers {
            let expected = match (number < late, seen.contains(&number)) {
                (true, _) => Noted::Late,
                (false, true) => Noted::Again,
                (false, false) => Noted::New,
            };
            prop_assert_eq!(window.note(RequestId(number)), expected, "{}", number);
            seen.insert(number);
            // Old ids are forgotten unless there are no gaps below them.
            let lowest = (number / 64).saturating_sub(63) * 64;
            if (late..lowest).any(|number| !seen.contains(&number)) {
                late = late.max(lowest);
            }
            let (from, late, words) = window.parts();
            prop_assert_eq!(RequestWindow::from_parts(from, late, &words), Some(window.clone()));
        }
    }
}
