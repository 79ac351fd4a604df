//! Gives equal top-level fields of a query the same result.
//!
//! Clients that compose fragments often select a field twice. juniper resolves each selection and merges lists by
//! index, which would mix up the items of two reads.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::RootResult;
use super::log::LogPage;
use super::message::RetainedPage;
use super::state::{State, StateKind};
use crate::http::logs::ReadOptions;

/// The results of one query's top-level fields, by their arguments.
#[derive(Default)]
pub(in crate::http::graphql) struct Reads {
    pub(super) retained: Results<(String, usize, Option<String>), RetainedPage>,
    pub(super) state: Results<(String, Option<StateKind>), State>,
    pub(super) log: Results<(String, ReadOptions), LogPage>,
}

pub(super) struct Results<A, T>(Mutex<HashMap<A, Arc<SharedResult<T>>>>);

type SharedResult<T> = OnceCell<RootResult<Arc<T>>>;

impl<A: Eq + Hash, T> Results<A, T> {
    /// Returns the result for `arguments`. Only the first caller's `read` runs.
    pub(super) async fn get(
        &self,
        arguments: A,
        read: impl Future<Output = RootResult<T>>,
    ) -> RootResult<Arc<T>> {
        let result = self.0.lock().entry(arguments).or_default().clone();
        result.get_or_init(|| async { read.await.map(|value| value.map(Arc::new)) }).await.clone()
    }
}

impl<A, T> Default for Results<A, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
