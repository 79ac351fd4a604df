//! Panics that are caught and become errors: redb takes what it finds on damaged pages for a mistake of its own.

use std::cell::Cell;
use std::panic::{set_hook, take_hook};
use std::sync::Once;
use std::thread::panicking;

thread_local! {
    /// Whether a panic of this thread is caught.
    static IS_CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Runs what may panic, where that is caught. Only the log says so, at level `debug`: the error that follows is what operators need.
pub(super) fn quietly<R>(run: impl FnOnce() -> R) -> R {
    static FILTER: Once = Once::new();
    // A thread that panics may not change the hook.
    if !panicking() {
        FILTER.call_once(|| {
            let others = take_hook();
            set_hook(Box::new(move |panic| match IS_CAUGHT.get() {
                true => tracing::debug!(%panic, "caught while the store was read or written"),
                false => others(panic),
            }));
        });
    }
    let _outer = Outer(IS_CAUGHT.replace(true));
    run()
}

/// What was so outside, and is again when this is dropped.
struct Outer(bool);

impl Drop for Outer {
    fn drop(&mut self) {
        IS_CAUGHT.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn only_what_is_not_caught_reaches_the_hook_of_the_program() {
        let (seen, told) = channel();
        set_hook(Box::new(move |panic| _ = seen.send(panic.to_string())));
        catch_unwind(|| quietly(|| panic!("damaged"))).unwrap_err();
        catch_unwind(|| panic!("a mistake")).unwrap_err();
        let told: Vec<_> = told.try_iter().filter(|told| told.contains("quiet.rs")).collect();
        assert!(told.len() == 1 && told[0].contains("a mistake"), "{told:?}");
    }
}
