//! Pushes changed records to their watchers, and waits for the acknowledgements.

use std::collections::BTreeMap;

use macula_proto::{Contact, NodeId};

use super::context::{Context, Purpose, PushId, StoreOpId, Timer};
use super::effect::RequestId;
use super::{Effect, Now, ReplyTo};
use crate::kademlia::message::{Request, StoreOutcome};
use crate::kademlia::record::SignedRecord;

#[derive(Debug, Default)]
pub(super) struct Pushes {
    running: BTreeMap<PushId, Push>,
}

/// A change that is being pushed to the watchers of its key.
#[derive(Debug)]
pub(super) struct Push {
    waiting: BTreeMap<RequestId, NodeId>,
    pub(super) notified: Vec<NodeId>,
    pub(super) lapsed: Vec<NodeId>,
    pub(super) then: AfterPush,
}

/// The action to take once a push has completed.
#[derive(Debug)]
pub(super) enum AfterPush {
    Reply(ReplyTo, Vec<StoreOutcome>),
    StoreOp(StoreOpId),
    /// Continues a store operation whose recipients were connected peers, which need not be watchers.
    Fallback(StoreOpId),
    Nothing,
}

impl Pushes {
    /// Sends each record to its recipients. Returns the push if it has to wait for none of them.
    pub(super) fn start(
        &mut self,
        cx: &mut Context,
        now: Now,
        changes: Vec<(&SignedRecord, Vec<Contact>)>,
        notified: Vec<NodeId>,
        then: AfterPush,
        out: &mut Vec<Effect>,
    ) -> Option<Push> {
        let id = PushId(cx.number());
        let mut push = Push { waiting: BTreeMap::new(), notified, lapsed: Vec::new(), then };
        for (record, watchers) in changes {
            let key = record.body().key;
            for watcher in watchers {
                // The announcer does not need to be notified of its own record.
                if watcher.id == record.body().announcer.id {
                    continue;
                }
                let watcher_id = watcher.id;
                let is_silent = cx.silent.contains(&watcher_id);
                let request = Request::Notify(vec![record.envelope().clone()]);
                let purpose = Purpose::Push { push: id, key };
                let sent = cx.send(now, watcher, request, purpose, cx.config.request_timeout, out);
                if is_silent {
                    push.lapsed.push(watcher_id);
                } else {
                    push.waiting.insert(sent, watcher_id);
                }
                cx.metrics.notifies_sent.inc();
            }
        }
        let is_over = push.waiting.is_empty();
        self.running.insert(id, push);
        if is_over {
            return self.complete(cx, id);
        }
        cx.timers.set(Timer::Push(id), now.at + cx.config.notify_timeout);
        None
    }

    /// Records a watcher's acknowledgement or failure. Returns the push if that was the last one.
    pub(super) fn on_response(
        &mut self,
        cx: &mut Context,
        id: PushId,
        request: RequestId,
        is_acked: bool,
    ) -> Option<Push> {
        let push = self.running.get_mut(&id)?;
        let watcher = push.waiting.remove(&request)?;
        let settled = if is_acked { &mut push.notified } else { &mut push.lapsed };
        settled.push(watcher);
        if push.waiting.is_empty() { self.complete(cx, id) } else { None }
    }

    /// Completes a push once all watchers have responded or it has timed out.
    pub(super) fn complete(&mut self, cx: &mut Context, id: PushId) -> Option<Push> {
        cx.timers.cancel(Timer::Push(id));
        let mut push = self.running.remove(&id)?;
        for watcher in std::mem::take(&mut push.waiting).into_values() {
            cx.suspect(&watcher);
            push.lapsed.push(watcher);
        }
        cx.metrics.notifies_lapsed.inc_by(push.lapsed.len() as u64);
        Some(push)
    }
}
