//! Type erasure that shortens builds.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};

/// A future whose type depends only on its output.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of a future that is about to be spawned.
///
/// tokio instantiates about 200 functions for each type of future that is spawned. Boxed futures with the same output
/// share them, at the cost of one allocation per task.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

/// A future that its owner keeps between polls, to implement `Stream` or to survive the cancellation of a caller.
// The mutex is never locked. It makes the slot `Sync` and unwind safe, so that the owner keeps those traits.
pub struct FutureSlot<T>(Mutex<Option<BoxFuture<'static, T>>>);

impl<T> FutureSlot<T> {
    /// Creates an empty slot.
    pub const fn empty() -> Self {
        Self(Mutex::new(None))
    }

    /// Polls the future, which `start` creates if the slot is empty. The slot is empty again once it has completed.
    pub fn poll(&mut self, cx: &mut Context<'_>, start: impl FnOnce() -> BoxFuture<'static, T>) -> Poll<T> {
        let slot = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        let output = ready!(slot.get_or_insert_with(start).as_mut().poll(cx));
        *slot = None;
        Poll::Ready(output)
    }

    /// Drops the future, if there is one.
    pub fn clear(&mut self) {
        *self = Self::empty();
    }
}

crate::opaque_debug!(FutureSlot<T>);

/// An [`Arc`] that is known to be `Send` and `Sync` without inspecting `T`.
///
/// For each future that holds an `Arc<T>`, the compiler visits every type that is reachable from `T` to prove these
/// traits. A trait object ends that search, at the cost of one indirect call per access.
pub struct Opaque<T>(Arc<dyn Holds<T>>);

crate::opaque_debug!(Opaque<T>);

/// A reference to the value of an [`Opaque`] that does not keep it alive.
pub struct WeakOpaque<T>(Weak<dyn Holds<T>>);

crate::opaque_debug!(WeakOpaque<T>);

trait Holds<T>: Send + Sync {
    fn get(&self) -> &T;
}

impl<T: Send + Sync> Holds<T> for T {
    fn get(&self) -> &T {
        self
    }
}

impl<T: Send + Sync + 'static> Opaque<T> {
    /// Moves `value` to the heap.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Opaque<T> {
    /// Returns a weak reference to the value.
    pub fn downgrade(this: &Self) -> WeakOpaque<T> {
        WeakOpaque(Arc::downgrade(&this.0))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        Holds::get(&*self.0)
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> WeakOpaque<T> {
    /// Returns the value, unless it has been dropped.
    pub fn upgrade(&self) -> Option<Opaque<T>> {
        self.0.upgrade().map(Opaque)
    }
}

impl<T> Clone for WeakOpaque<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_lives_until_its_last_strong_reference_is_dropped() {
        let first = Opaque::new(String::from("value"));
        let second = first.clone();
        let weak = Opaque::downgrade(&first);
        drop(first);
        assert_eq!(weak.upgrade().as_deref().map(String::as_str), Some("value"));
        drop(second);
        assert!(weak.upgrade().is_none());
    }
}
