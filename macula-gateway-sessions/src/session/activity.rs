//! Tracks the sessions that have been used, so that periodic reviews cost nothing for idle ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::{Mutex, MutexGuard};

use crate::delivery::SessionName;

/// The names of the sessions that may need a review.
pub(super) type ActiveNames = Arc<Mutex<BTreeSet<SessionName>>>;

/// A lock around a session's state, which enters the session in [`ActiveNames`] whenever it is taken.
pub(super) struct TrackedMutex<T> {
    state: Mutex<T>,
    /// Changed only while `state` is locked.
    is_active: AtomicBool,
    active: ActiveNames,
}

impl<T: AsRef<SessionName>> TrackedMutex<T> {
    pub(super) const fn new(state: T, active: ActiveNames) -> Self {
        Self { state: Mutex::new(state), is_active: AtomicBool::new(false), active }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, T> {
        let state = self.state.lock();
        if !self.is_active.load(Relaxed) {
            self.activate(&state);
        }
        state
    }

    /// Enters a session again whose name the caller has removed, if it `needs_review`. Returns whether it does.
    pub(super) fn reactivate_if(&self, needs_review: impl FnOnce(&T) -> bool) -> bool {
        let state = self.state.lock();
        self.is_active.store(false, Relaxed);
        needs_review(&state).then(|| self.activate(&state)).is_some()
    }

    #[cold]
    fn activate(&self, state: &T) {
        self.is_active.store(true, Relaxed);
        self.active.lock().insert(state.as_ref().clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_active_from_its_use_until_it_needs_no_review() {
        let active = ActiveNames::default();
        let take = || std::mem::take(&mut *active.lock()).len();
        let name = SessionName { user: "anna".into(), id: "lamp".into() };
        let session = TrackedMutex::new(Box::new(name), active.clone());
        for _ in 0..2 {
            drop(session.lock());
            assert_eq!(take(), 1);
            assert!(session.reactivate_if(|_| true));
            assert_eq!(take(), 1);
            assert!(!session.reactivate_if(|_| false));
            assert_eq!(take(), 0);
        }
    }
}
