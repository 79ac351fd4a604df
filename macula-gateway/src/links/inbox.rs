//! [`Inbox`]: what comes from the other mesh and is published here.

use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use macula::pubsub::{Pattern, Payload};
use macula::{Error, Name, Node, Publish, Realm};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::frame::LinkMessage;
use super::path::{self, LocalMarks, Path};
use super::status::Status;
use crate::publish::{PublishFailure, send};

/// How often the subscribers of an awaited message are looked up, for up to 10 s each time, before it is given up.
const ATTEMPTS_MAX: u32 = 6;

/// The number of a message, and whether all who want it have it.
pub(super) type Outcome = (u64, bool);

/// See the module.
pub(super) struct Inbox {
    node: Node,
    realm: Realm,
    home: LocalMarks,
    /// What may come, as it is called there.
    patterns: Vec<Pattern>,
    /// Goes in front of topics here.
    prefix: String,
    /// The other end's count of its messages, and how far it has got.
    run: u64,
    last: u64,
    publishing: JoinSet<Outcome>,
    /// The numbers of these.
    unfinished: HashSet<u64>,
    /// Retained messages of a topic are published one after the other, and others behind them.
    turns: HashMap<Name, Weak<Mutex<()>>>,
    status: Arc<Status>,
}

impl Inbox {
    pub(super) fn new(
        node: &Node,
        realm: &Realm,
        patterns: Vec<Pattern>,
        prefix: &str,
        status: &Arc<Status>,
    ) -> Self {
        Self {
            node: node.clone(),
            realm: realm.clone(),
            home: LocalMarks::new(node, realm),
            patterns,
            prefix: prefix.into(),
            run: 0,
            last: 0,
            publishing: JoinSet::new(),
            unfinished: HashSet::new(),
            turns: HashMap::new(),
            status: status.clone(),
        }
    }

    /// The other end counts like this. Returns whether that is new: then it does not know of earlier connections.
    pub(super) fn follow(&mut self, run: u64) -> bool {
        let is_new = self.run != run;
        if is_new {
            (self.run, self.last) = (run, 0);
            self.unfinished.clear();
            // They go on, and nobody waits for what becomes of them.
            self.publishing.detach_all();
        }
        is_new
    }

    /// Publishes a message. Returns what became of it, if that is known at once. `came` is told where it has been.
    pub(super) fn take(&mut self, passed: LinkMessage, came: impl FnOnce(&Path)) -> Option<Outcome> {
        let number = passed.number;
        if number <= self.last {
            // It was sent again.
            return (!self.unfinished.contains(&number)).then_some((number, true));
        }
        self.last = number;
        let path = passed.headers.iter().find(|header| header.name == path::HEADER);
        let path = path.map(|header| Path::read(&header.value)).unwrap_or_default();
        came(&path);
        let Some(topic) = self.topic(&passed.topic) else {
            self.status.refused();
            return Some((number, false));
        };
        if self.home.has_seen(&path) {
            return Some((number, true));
        }
        self.status.received();
        let turn = self.turn(&topic, passed.is_retained || passed.is_cleared);
        let node = self.node.clone();
        let realm = self.realm.clone();
        let status = self.status.clone();
        let mut publishing: Pin<Box<dyn Future<Output = Outcome> + Send>> = Box::pin(async move {
            let _turn = match &turn {
                Some(turn) => Some(turn.lock().await),
                None => None,
            };
            let outcome = publish(&node, realm, topic, passed).await;
            if let Err(error) = &outcome {
                tracing::debug!(%error, "could not publish a message of another mesh");
                status.refused();
            }
            (number, outcome.unwrap_or(false))
        });
        // Messages leave in the order in which they came, as each has begun before the next one.
        match publishing.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcome) => Some(outcome),
            Poll::Pending => {
                self.unfinished.insert(number);
                self.publishing.spawn(publishing);
                None
            }
        }
    }

    /// What it is called here, if it may come.
    fn topic(&self, there: &str) -> Option<Name> {
        let topic = there.parse::<Name>().ok()?;
        let may_come = self.patterns.iter().any(|pattern| pattern.matches(&topic));
        let here = if self.prefix.is_empty() { Ok(topic) } else { format!("{}{topic}", self.prefix).parse() };
        here.ok().filter(|_| may_come)
    }

    fn turn(&mut self, topic: &Name, is_retained: bool) -> Option<Arc<Mutex<()>>> {
        let turn = self.turns.get(topic).and_then(Weak::upgrade);
        if turn.is_some() || !is_retained {
            return turn;
        }
        if self.turns.len().is_power_of_two() {
            self.turns.retain(|_, turn| turn.strong_count() > 0);
        }
        let turn = Arc::default();
        self.turns.insert(topic.clone(), Arc::downgrade(&turn));
        Some(turn)
    }

    /// How many messages are still being published.
    pub(super) fn len(&self) -> usize {
        self.unfinished.len()
    }

    /// What became of another message. Waits for ever if there is none. Cancel-safe.
    pub(super) async fn next(&mut self) -> Outcome {
        match self.publishing.join_next().await {
            Some(Ok(outcome)) => {
                self.unfinished.remove(&outcome.0);
                outcome
            }
            _ => std::future::pending().await,
        }
    }
}

/// Returns whether all who want it have it, as far as its publisher cares.
async fn publish(
    node: &Node,
    realm: Realm,
    topic: Name,
    passed: LinkMessage,
) -> Result<bool, PublishFailure> {
    let LinkMessage { payload, content_type, headers, is_awaited, is_retained, is_value, is_cleared, .. } =
        passed;
    // The frame that it came in may be much larger.
    let payload = Payload::new(Bytes::copy_from_slice(&payload)).content_type(&content_type);
    let payload =
        headers.into_iter().fold(payload, |payload, header| payload.header(&header.name, header.value));
    if is_value && !is_news(node, &realm, &topic, &payload).await? {
        return Ok(true);
    }
    if is_cleared {
        node.clear_retained(realm.clone(), topic.as_str()).await?;
    }
    let publish = Publish::to(topic, payload).realm(realm);
    if !is_awaited {
        return send(node, publish, is_awaited, is_retained).await.map(|_| true);
    }
    let mut attempts = 1;
    loop {
        match send(node, publish.clone(), is_awaited, is_retained).await {
            // Nobody has got it, and the other mesh does not send it again.
            Err(PublishFailure::Unresolved) if attempts < ATTEMPTS_MAX => attempts += 1,
            reached => return reached.map(|reached| reached.missed == 0),
        }
    }
}

/// Whether a value that the other mesh has is to be the topic's value here: there is none, or one that came by as many links or more.
async fn is_news(node: &Node, realm: &Realm, topic: &Name, payload: &Payload) -> Result<bool, Error> {
    let links = |payload: &Payload| {
        payload.headers.get(path::HEADER).map_or(0, |path| Path::read(path).marks().len())
    };
    let found = node.retained(realm.clone(), topic.as_str()).await?.values.pop();
    Ok(found
        .is_none_or(|found| found.payload.bytes != payload.bytes && links(&found.payload) >= links(payload)))
}
