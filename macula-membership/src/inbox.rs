//! The driver's bounded input queue.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use macula_proto::{Contact, Frame, NodeId};
use parking_lot::Mutex;

/// Lower bound of the per-peer datagram limit. The limit is otherwise 1/32 of the queue, so that one peer
/// cannot crowd out the rest.
const PER_PEER_MIN: usize = 16;

/// An event from the transport.
#[derive(Debug)]
pub(crate) enum Input {
    Datagram(NodeId, Frame),
    LinkUp(NodeId),
    LinkDown(NodeId),
}

/// Slow I/O that the driver runs in a separate task. The state machine's limits bound the number of these.
#[derive(Debug)]
pub(crate) enum IoTask {
    Dial(Arc<Contact>),
    Sync(Arc<Contact>),
    RetrySeeds,
}

/// Pending inputs and I/O tasks. Owned by the [`Swim`](crate::Swim), so that they survive a driver restart.
#[derive(Debug)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    inputs_max: usize,
}

#[derive(Debug, Default)]
struct State {
    inputs: VecDeque<Input>,
    /// Number of queued datagrams per sender.
    datagrams: BTreeMap<NodeId, usize>,
    io_tasks: VecDeque<IoTask>,
    /// Whether a connection event was dropped, so that the connections must be reloaded from the transport.
    links_unknown: bool,
}

impl Inbox {
    pub(crate) fn new(inputs_max: usize) -> Self {
        Self { state: Mutex::default(), inputs_max }
    }

    /// Queues a datagram. Returns whether there was room.
    #[must_use]
    pub(crate) fn push_datagram(&self, from: NodeId, frame: Frame) -> bool {
        let mut state = self.state.lock();
        let queued = state.datagrams.get(&from).copied().unwrap_or(0);
        let room = state.inputs.len() < self.inputs_max && queued < (self.inputs_max / 32).max(PER_PEER_MIN);
        if room {
            state.datagrams.insert(from, queued + 1);
            state.inputs.push_back(Input::Datagram(from, frame));
        }
        room
    }

    /// Queues a connection event. These may fill the queue to twice the datagram limit. Beyond that, the
    /// event is dropped and the driver reloads the connections from the transport.
    pub(crate) fn push_link(&self, input: Input) {
        let mut state = self.state.lock();
        if state.inputs.len() < 2 * self.inputs_max {
            state.inputs.push_back(input);
        } else {
            state.links_unknown = true;
        }
    }

    pub(crate) fn push_io_task(&self, task: IoTask) {
        self.state.lock().io_tasks.push_back(task);
    }

    /// Takes up to `count` inputs and all I/O tasks. Returns whether the connections must be reloaded from
    /// the transport.
    pub(crate) fn take(&self, count: usize, inputs: &mut Vec<Input>, io_tasks: &mut Vec<IoTask>) -> bool {
        let mut state = self.state.lock();
        let State { inputs: queued, datagrams, .. } = &mut *state;
        for input in queued.drain(..count.min(queued.len())) {
            if let Input::Datagram(from, _) = &input
                && let Some(others) = datagrams.remove(from).filter(|queued| *queued > 1)
            {
                datagrams.insert(*from, others - 1);
            }
            inputs.push(input);
        }
        io_tasks.extend(state.io_tasks.drain(..));
        std::mem::take(&mut state.links_unknown)
    }

    pub(crate) fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.inputs.is_empty() && state.io_tasks.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use macula_proto::{FrameKind, wire};

    use super::*;

    #[test]
    fn single_peer_cannot_fill_queue() {
        let inbox = Inbox::new(PER_PEER_MIN + 1);
        let ping = Frame::new(FrameKind::SWIM_PING, &wire::Ping {}, Bytes::new()).unwrap();
        let push = |from| inbox.push_datagram(NodeId::from_bytes([from; 32]), ping.clone());
        assert_eq!((0..20).filter(|_| push(1)).count(), PER_PEER_MIN);
        assert!(push(2) && !push(2), "the queue is full");
        let mut inputs = Vec::new();
        inbox.take(2, &mut inputs, &mut Vec::new());
        assert_eq!(
            [push(1), push(1), push(1)],
            [true, true, false],
            "taking two inputs should free two slots"
        );
        inbox.take(100, &mut inputs, &mut Vec::new());
        assert!(inputs.len() == PER_PEER_MIN + 3 && inbox.state.lock().datagrams.is_empty());
    }
}
