//! The streams and leases of a connection, each under the id of the request that has opened it.

use std::collections::HashMap;
use std::sync::Arc;

use macula_http::{ErrorCode, Failure};
use parking_lot::Mutex;

/// Maximum number of streams, and of leases, per connection.
const HANDLES_MAX: usize = 64;

/// A table of one kind of object. Clones share it.
#[derive(Clone)]
pub(super) struct Handles<T> {
    kind: &'static str,
    /// `None` while an object is being opened.
    by_id: Arc<Mutex<HashMap<u32, Option<T>>>>,
}

impl<T: Clone> Handles<T> {
    pub(super) fn new(kind: &'static str) -> Self {
        Self { kind, by_id: Arc::default() }
    }

    /// Reserves `id`, and stores the result of `opening` unless that id was removed meanwhile.
    pub(super) async fn open(
        &self,
        id: u32,
        opening: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.reserve(id)?;
        let opened = opening.await.inspect_err(|_| _ = self.remove(id))?;
        self.by_id.lock().entry(id).and_modify(|slot| *slot = Some(opened.clone()));
        Ok(opened)
    }

    fn reserve(&self, id: u32) -> Result<(), Failure> {
        let mut by_id = self.by_id.lock();
        if by_id.contains_key(&id) {
            return Err(Failure::invalid(format!("the id {id} belongs to another {}", self.kind)));
        }
        if by_id.len() >= HANDLES_MAX {
            let why = format!("a connection can have at most {HANDLES_MAX} {}s", self.kind);
            return Err(Failure::new(ErrorCode::Overloaded, why));
        }
        by_id.insert(id, None);
        Ok(())
    }

    pub(super) fn get(&self, id: u32) -> Result<T, Failure> {
        let found = self.by_id.lock().get(&id).cloned().flatten();
        found.ok_or_else(|| Failure::not_found(format!("this connection has no {} {id}", self.kind)))
    }

    pub(super) fn remove(&self, id: u32) -> Option<T> {
        self.by_id.lock().remove(&id).flatten()
    }
}
