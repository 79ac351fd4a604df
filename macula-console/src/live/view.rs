//! A live view, which is a function that reads rows.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use macula::Node;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::failure::Failure;

/// Default polling interval of a view.
const PERIOD: Duration = Duration::from_secs(1);

/// Rows as JSON, by key.
pub(crate) type Rows = BTreeMap<String, Box<RawValue>>;

type Answer = Pin<Box<dyn Future<Output = Result<Rows, Failure>> + Send>>;

/// A function that reads a view's rows, and its polling interval. It is polled, and its captured state kept,
/// only while a tab shows the view.
pub(super) struct View {
    pub(super) read: Box<dyn Fn(Node) -> Answer + Send + Sync>,
    pub(super) period: Duration,
}

impl View {
    /// Sets the polling interval.
    pub(super) fn every(self, period: Duration) -> Self {
        Self { period, ..self }
    }
}

pub(super) fn view<F>(read: impl Fn(Node) -> F + Send + Sync + 'static) -> View
where
    F: Future<Output = Result<Rows, Failure>> + Send + 'static,
{
    View { read: Box::new(move |node| -> Answer { Box::pin(read(node)) }), period: PERIOD }
}

/// Serializes keyed rows. Rows should hold timestamps rather than ages, so that they do not change on every
/// poll.
pub(super) fn rows<K: ToString, R: Serialize>(
    items: impl IntoIterator<Item = (K, R)>,
) -> Result<Rows, Failure> {
    // `collect` would instantiate a sort for each caller.
    let mut rows = Rows::new();
    for (key, row) in items {
        rows.insert(key.to_string(), to_raw_value(&row).expect("all map keys are strings"));
    }
    Ok(rows)
}
