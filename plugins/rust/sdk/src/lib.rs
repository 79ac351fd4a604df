//! SDK for Macula plugins, which are `cdylib` crates built for `wasm32-unknown-unknown`.
//!
//! A plugin defines handlers and lists them in [`export!`]:
//!
//! ```
//! use macula_plugin_sdk::{Message, Output, Result, export};
//!
//! export!(on_message);
//!
//! fn on_message(message: &Message) -> Result {
//!     if message.text()?.contains("fire") {
//!         Output::copy_of(message).header("severity", "high").emit("alarms");
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Outputs and changes to the [`state`] take effect only if the handler returns `Ok`. After a panic, the node
//! reports the panic's message and starts a new instance, which resets all statics.
//!
//! In native builds, the `testing` module runs handlers against an in-memory node.

mod abi;
mod export;
#[cfg(not(target_family = "wasm"))]
mod fake;
pub mod log;
mod message;
pub mod node;
mod output;
pub mod settings;
pub mod state;
#[cfg(not(target_family = "wasm"))]
pub mod testing;

#[doc(hidden)]
pub use export::entry_points as __entry_points;
pub use message::{Message, PublicationTime};
pub use output::Output;

/// A handler's error. `?` converts any other error to it, and `.into()` converts a string.
pub type Error = Box<dyn std::error::Error>;

/// A handler's result.
pub type Result<T = ()> = std::result::Result<T, Error>;
