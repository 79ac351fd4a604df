//! Non-generic wrappers that the `macula` crate uses, fixed to one transport type and one store type.
//!
//! The compiler instantiates generic code again in every crate that uses it, which here would include all of
//! Raft. These wrappers are compiled once, with this crate. The same applies to the bodies of `async fn`s, so
//! asynchronous methods return boxed futures.

/// Forwards synchronous methods to the wrapped type.
macro_rules! forward {
    ($($name:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        pub fn $name(&self, $($argument: $type),*) -> $answer {
            self.0.$name($($argument),*)
        }
    )*};
}

/// Forwards asynchronous methods to the wrapped type, and boxes their futures.
macro_rules! forward_async {
    ($($name:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {$(
        #[allow(clippy::needless_lifetimes, reason = "some methods use the lifetime in an argument")]
        pub fn $name<'a>(&'a self, $($argument: $type),*) -> BoxFuture<'a, $answer> {
            Box::pin(self.0.$name($($argument),*))
        }
    )*};
}

mod consensus;
mod state;
mod store;

pub use self::consensus::{
    Coordination, DelegatedLease, Election, ElectionChanges, Lock, LockGuard, Log, LogTail,
};
pub use self::state::{SharedObject, SharedState};
pub use self::store::NodeStore;
