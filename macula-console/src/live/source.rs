//! Polling tasks that produce the rows of live views. All tabs that show a view share one task.

use std::collections::HashMap;
use std::future::pending;
use std::mem;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use macula::WeakNode;
use macula_fleet::FleetRollout;
use macula_proto::erase::boxed;
use macula_proto::sort::CollectTree as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use super::history::History;
use super::view::{Rows, View};
use crate::api::{ErrorCode, ErrorInfo, LiveEvent};
use crate::failure::Failure;

/// The result of the latest poll, or `None` before the first one completes.
type Latest = Option<Result<Arc<Rows>, ErrorInfo>>;

/// Maximum number of rows per event, which bounds the browser's work for each event.
const ROWS_MAX: usize = 500;

/// Maximum number of distinct views across all tabs, because some views accumulate state. A tab shows about
/// five, most of them shared.
const SOURCES_MAX: usize = 64;

/// Returns the view that a name and its arguments describe.
type ViewLookup = fn(&str, &Sources) -> Result<View, Failure>;

/// The registry of running view sources.
pub(crate) struct Sources {
    /// Metric history, which is recorded even while no tab is open.
    pub(crate) history: Arc<History>,
    /// Number of requests that have cleared retained values. Views of topics look them up again when it changes.
    pub(crate) retained_clears: Arc<AtomicU64>,
    /// The progress of the fleet file, for the view of sites.
    pub(super) rollout: FleetRollout,
    /// Running sources by view name.
    used: Mutex<HashMap<String, Weak<Source>>>,
}

/// The polling task of one view. It stops when the last tab that shows the view is closed.
struct Source {
    latest: watch::Receiver<Latest>,
    _task: AbortOnDropHandle<()>,
}

impl Sources {
    pub(crate) fn new(rollout: FleetRollout) -> Self {
        Self { history: Arc::default(), retained_clears: Arc::default(), rollout, used: Mutex::default() }
    }

    /// Subscribes to a view. If the view is unavailable, the subscription reports the error instead of rows,
    /// so that other views still work.
    pub(super) fn watch(&self, name: String, node: &WeakNode, lookup: ViewLookup) -> Watched {
        let source = self.source(&name, node, lookup).map_err(Failure::into_info);
        let source = source.map(|source| (source.latest.clone(), source));
        Watched { name, source, sent: Sent::Nothing }
    }

    fn source(&self, name: &str, node: &WeakNode, lookup: ViewLookup) -> Result<Arc<Source>, Failure> {
        let mut used = self.used.lock();
        used.retain(|_, source| source.strong_count() > 0);
        if let Some(source) = used.get(name).and_then(Weak::upgrade) {
            return Ok(source);
        }
        if used.len() >= SOURCES_MAX {
            let why = format!("the limit of {SOURCES_MAX} live views across all tabs is reached");
            return Err(Failure::new(ErrorCode::Overloaded, why).hint(Some("close some tabs")));
        }
        let view = lookup(name, self)?;
        let (sender, latest) = watch::channel(None);
        let task = AbortOnDropHandle::new(tokio::spawn(boxed(read(view, node.clone(), sender))));
        let source = Arc::new(Source { latest, _task: task });
        used.insert(name.to_owned(), Arc::downgrade(&source));
        Ok(source)
    }
}

/// Polls a view periodically and publishes the result whenever it changes.
async fn read(view: View, node: WeakNode, latest: watch::Sender<Latest>) {
    let mut ticks = interval(view.period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(node) = node.upgrade() else { return };
        let now = (view.read)(node).await.map(Arc::new).map_err(Failure::into_info);
        latest.send_if_modified(|latest| {
            let is_new = !latest.as_ref().is_some_and(|before| is_same(before, &now));
            if is_new {
                *latest = Some(now);
            }
            is_new
        });
    }
}

fn is_same(one: &Result<Arc<Rows>, ErrorInfo>, other: &Result<Arc<Rows>, ErrorInfo>) -> bool {
    match (one, other) {
        (Ok(one), Ok(other)) => {
            let mut pairs = one.iter().zip(&**other);
            one.len() == other.len()
                && pairs.all(|((key, row), (name, new))| key == name && row.get() == new.get())
        }
        (Err(one), Err(other)) => one.message == other.message,
        _ => false,
    }
}

/// One tab's subscription to a view.
pub(super) struct Watched {
    name: String,
    source: Result<(watch::Receiver<Latest>, Arc<Source>), ErrorInfo>,
    sent: Sent,
}

/// The state last sent to the tab.
enum Sent {
    Nothing,
    Rows(Arc<Rows>),
    /// An error with this message.
    Failure(String),
}

impl Watched {
    /// Returns the events that bring the tab up to date.
    pub(super) fn changes(&mut self) -> Vec<LiveEvent> {
        let latest = match &mut self.source {
            Ok((latest, _)) => latest.borrow_and_update().clone(),
            Err(error) => Some(Err(error.clone())),
        };
        let rows = match latest {
            None => return Vec::new(),
            Some(Ok(rows)) => rows,
            Some(Err(error)) => return self.failed(error),
        };
        if matches!(&self.sent, Sent::Rows(before) if Arc::ptr_eq(before, &rows)) {
            return Vec::new();
        }
        match mem::replace(&mut self.sent, Sent::Rows(rows.clone())) {
            Sent::Rows(before) => difference(&self.name, Some(&before), &rows),
            Sent::Nothing | Sent::Failure(_) => difference(&self.name, None, &rows),
        }
    }

    /// Waits until the view may have changed. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        let Ok((latest, _)) = &mut self.source else { return pending().await };
        if latest.changed().await.is_err() {
            let why = "the task that reads this view has failed";
            self.source = Err(Failure::new(ErrorCode::Internal, why).into_info());
        }
    }

    fn failed(&mut self, error: ErrorInfo) -> Vec<LiveEvent> {
        if matches!(&self.sent, Sent::Failure(message) if *message == error.message) {
            return Vec::new();
        }
        self.sent = Sent::Failure(error.message.clone());
        vec![LiveEvent::Failed { view: self.name.clone(), error }]
    }
}

/// Returns the events that turn `before` into `after`. If `before` is `None`, there is always at least one
/// event, so that the tab learns about an empty view.
fn difference(view: &str, before: Option<&Rows>, after: &Rows) -> Vec<LiveEvent> {
    let changed = after.iter().filter(|(key, row)| {
        let known = before.and_then(|before| before.get(*key));
        known.is_none_or(|known| known.get() != row.get())
    });
    let mut changed = changed.map(|(key, row)| (key.clone(), row.clone())).peekable();
    let is_gone = |key: &&String| !after.contains_key(*key);
    let mut gone: Vec<_> = before.into_iter().flat_map(Rows::keys).filter(is_gone).cloned().collect();
    let mut events = Vec::new();
    let mut all = before.is_none();
    while all || !gone.is_empty() || changed.peek().is_some() {
        let view = view.to_owned();
        let part = changed.by_ref().take(ROWS_MAX).collect_tree();
        let gone = mem::take(&mut gone);
        let more = changed.peek().is_some();
        events.push(LiveEvent::Rows { view, all, more, changed: part, gone });
        all = false;
    }
    events
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::value::RawValue;

    use proptest::prelude::*;

    use super::*;

    /// Applies events as the web console does.
    fn apply(rows: &mut BTreeMap<String, String>, events: Vec<LiveEvent>) {
        for event in events {
            let LiveEvent::Rows { all, changed, gone, .. } = event else { panic!("{event:?}") };
            assert!(changed.len() <= ROWS_MAX, "too many rows in one event: {}", changed.len());
            if all {
                rows.clear();
            }
            rows.retain(|key, _| !gone.contains(key));
            rows.extend(changed.into_iter().map(|(key, row)| (key, row.get().to_owned())));
        }
    }

    fn rows(numbers: &BTreeMap<u16, u8>) -> Rows {
        let row = |value: &u8| RawValue::from_string(value.to_string()).unwrap();
        numbers.iter().map(|(key, value)| (key.to_string(), row(value))).collect()
    }

    proptest! {
        #[test]
        fn applying_events_reproduces_rows(
            states in prop::collection::vec(prop::collection::btree_map(0..2000_u16, 0..3_u8, 0..1200), 1..4),
        ) {
            let mut tab = BTreeMap::from([("old".to_owned(), "1".to_owned())]);
            let mut before = None;
            for state in states.iter().map(rows) {
                apply(&mut tab, difference("v", before.as_ref(), &state));
                prop_assert!(difference("v", Some(&state), &state).is_empty());
                let wanted: BTreeMap<_, _> = state.iter().map(|(key, row)| (key.clone(), row.get().to_owned())).collect();
                prop_assert_eq!(&tab, &wanted);
                before = Some(state);
            }
        }
    }
}
