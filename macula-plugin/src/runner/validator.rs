//! Validation of gateway clients' messages.
//!
//! Validation has no effects, so it runs in a task of its own and does not wait for the worker's disk or network.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use macula::Name;
use macula::authorization::Right;
use macula::plugin::Rejection;
use macula::pubsub::Pattern;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{spawn_local, yield_now};
use tokio::time::timeout;

use super::{Plugin, executor};
use crate::sandbox::{Guest, Handler, Input};

/// Maximum number of queued messages. Further clients wait.
const QUEUE_MESSAGES: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(5);

/// The gateway's handle to a plugin that validates messages.
pub(crate) struct Validator {
    plugin: String,
    patterns: Vec<Pattern>,
    requests: mpsc::Sender<Request>,
}

struct Request {
    input: Input,
    verdict: oneshot::Sender<Result<(), String>>,
}

impl Validator {
    pub(crate) fn matches(&self, topic: &Name) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(topic))
    }

    pub(crate) async fn ask(&self, input: Input) -> Result<(), Rejection> {
        let ask = async {
            let (verdict, answered) = oneshot::channel();
            self.requests.send(Request { input, verdict }).await.ok()?;
            answered.await.ok()
        };
        match timeout(TIMEOUT, ask).await {
            Ok(Some(verdict)) => {
                verdict.map_err(|reason| Rejection::Invalid { plugin: self.plugin.clone(), reason })
            }
            Ok(None) | Err(_) => Err(Rejection::Overloaded(self.plugin.clone())),
        }
    }
}

/// Replaces the plugin's validator. The previous one answers its queued requests, and then ends.
pub(super) fn bind(plugin: &Rc<Plugin>, guest: &Rc<RefCell<Guest>>, patterns: &[Pattern]) {
    if patterns.is_empty() {
        return plugin.monitor.set_validator(None);
    }
    let (requests, queue) = mpsc::channel(QUEUE_MESSAGES);
    spawn_local(answer(plugin.clone(), guest.clone(), queue));
    let validator = Validator { plugin: plugin.monitor.name.clone(), patterns: patterns.to_vec(), requests };
    plugin.monitor.set_validator(Some(validator));
}

async fn answer(plugin: Rc<Plugin>, guest: Rc<RefCell<Guest>>, mut queue: mpsc::Receiver<Request>) {
    while let Some(Request { input, verdict }) = queue.recv().await {
        if let Some(topic) = &input.topic
            && !plugin.allows(Right::Subscribe, topic.as_str())
        {
            plugin.monitor.skip_denied(topic);
            let _ = verdict.send(Ok(()));
        } else if !verdict.is_closed() {
            let result =
                executor::run(&mut guest.borrow_mut(), &plugin.monitor, Handler::Validate, input, None);
            let _ = verdict.send(result.map(drop).map_err(|fault| fault.to_string()));
            yield_now().await;
        }
    }
}
