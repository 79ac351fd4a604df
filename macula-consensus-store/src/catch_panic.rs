//! Suppresses the messages of redb's panics on corrupt pages, since these panics are converted to errors.

use std::cell::Cell;
use std::panic::{set_hook, take_hook};
use std::sync::Once;
use std::thread::panicking;

thread_local! {
    /// Whether a panic on this thread will be caught.
    static IS_CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `run` with its panics logged at `debug` level instead of reaching the panic hook. The caller must
/// catch them and report an error.
pub(crate) fn catch_panic<R>(run: impl FnOnce() -> R) -> R {
    static FILTER: Once = Once::new();
    // The hook cannot be changed from a panicking thread.
    if !panicking() {
        FILTER.call_once(|| {
            let others = take_hook();
            set_hook(Box::new(move |panic| match IS_CAUGHT.get() {
                true => tracing::debug!(%panic, "caught a panic while accessing the store"),
                false => others(panic),
            }));
        });
    }
    let _outer = RestoreOnDrop(IS_CAUGHT.replace(true));
    run()
}

/// Restores the previous value of [`IS_CAUGHT`] on drop.
struct RestoreOnDrop(bool);

impl Drop for RestoreOnDrop {
    fn drop(&mut self) {
        IS_CAUGHT.set(self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;
    use std::process::Command;
    use std::sync::mpsc::channel;
    use std::{env, thread};

    use super::*;

    /// Variable that is set in the process of [`run_alone`].
    const ALONE: &str = "MACULA_TEST_IS_ALONE";

    /// Runs the current test in a process of its own.
    fn run_alone() {
        let mut test = Command::new(env::current_exe().unwrap());
        test.args(["--exact", thread::current().name().unwrap()]).env(ALONE, "1");
        let output = test.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }

    #[test]
    fn only_unexpected_panics_reach_the_panic_hook() {
        // The hook belongs to the process, which other tests may share.
        if env::var_os(ALONE).is_none() {
            return run_alone();
        }
        let (seen, messages) = channel();
        set_hook(Box::new(move |panic| _ = seen.send(panic.to_string())));
        catch_unwind(|| catch_panic(|| panic!("damaged"))).unwrap_err();
        catch_unwind(|| panic!("a mistake")).unwrap_err();
        let messages: Vec<_> =
            messages.try_iter().filter(|messages| messages.contains("catch_panic.rs")).collect();
        assert!(messages.len() == 1 && messages[0].contains("a mistake"), "{messages:?}");
    }
}
