//! The module's exports, which connect the node to the plugin's handlers.

/// Exports the listed functions as the plugin's handlers. Use it once in a plugin.
///
/// | Handler | Signature | Called |
/// |---|---|---|
/// | `on_start` | `fn() -> Result` | First in each instance. An error stops the module from starting |
/// | `on_message` | `fn(&Message) -> Result` | For each message that matches `--on` |
/// | `on_call` | `fn(&Message) -> Result<Output<'_>>` | For each call to a procedure in `--serve`. Returns the reply |
/// | `on_tick` | `fn() -> Result` | At the interval of `--every` |
/// | `on_validate` | `fn(&Message) -> Result` | For each gateway client's message that matches `--validate`. An error rejects it |
///
/// `on_start` and `on_validate` may read the state, but may not change it or emit messages.
#[macro_export]
macro_rules! export {
    ($($handler:ident),+ $(,)?) => {
        const _: () = {
            #[unsafe(no_mangle)]
            extern "C" fn macula_abi_1() {}
        };
        $(const _: () = {
            #[unsafe(export_name = stringify!($handler))]
            extern "C" fn entry_point() -> i32 {
                $crate::__entry_points::$handler($handler)
            }
        };)+
    };
}

/// One adapter for each handler. They are named after the handlers, so a misspelled export does not compile.
#[doc(hidden)]
pub mod entry_points {
    use super::run;
    use crate::{Message, Output, Result};

    pub fn on_start(handler: impl FnOnce() -> Result) -> i32 {
        run(handler)
    }

    pub fn on_message(handler: impl FnOnce(&Message) -> Result) -> i32 {
        run(|| handler(&Message::current()))
    }

    pub fn on_call(handler: impl FnOnce(&Message) -> Result<Output<'_>>) -> i32 {
        run(|| handler(&Message::current()).map(|reply| reply.write()))
    }

    pub fn on_tick(handler: impl FnOnce() -> Result) -> i32 {
        run(handler)
    }

    pub fn on_validate(handler: impl FnOnce(&Message) -> Result) -> i32 {
        on_message(handler)
    }
}

/// Runs a handler and returns its status code.
fn run(handler: impl FnOnce() -> crate::Result) -> i32 {
    #[cfg(target_family = "wasm")]
    report_panics();
    match handler() {
        Ok(()) => 0,
        Err(error) => {
            crate::abi::fail(&error.to_string());
            1
        }
    }
}

/// Passes a panic's message to the node, which would otherwise see only the trap.
#[cfg(target_family = "wasm")]
#[inline]
fn report_panics() {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| std::panic::set_hook(Box::new(|panic| crate::abi::fail(&panic.to_string()))));
}
