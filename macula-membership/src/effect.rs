//! Outputs of the state machine.

use std::sync::Arc;

use macula_proto::{Contact, NodeId};

use crate::{Event, Packet};

/// An action for the driver or simulator to perform. Effects must be performed in order.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Effect {
    /// Send an unreliable datagram over an existing connection.
    Send {
        /// The connected member to send to.
        to: NodeId,
        /// The packet to send.
        packet: Packet,
    },
    /// Dial the contact, then call [`Machine::on_link_up`](crate::Machine::on_link_up) or
    /// [`Machine::on_dial_failed`](crate::Machine::on_dial_failed). A contact with this node's id belongs to
    /// another process that uses the same key. A transport that can distinguish the two decides which one
    /// keeps its connections.
    Connect(Arc<Contact>),
    /// Run an anti-entropy sync. Open a stream, dialling if necessary, send
    /// [`Machine::begin_sync`](crate::Machine::begin_sync), pass the responses to
    /// [`Machine::on_sync`](crate::Machine::on_sync), and finally call
    /// [`Machine::on_sync_end`](crate::Machine::on_sync_end).
    Sync(Arc<Contact>),
    /// Retry the seeds, because this node has no live peers.
    RetrySeeds,
    /// Send the event to all subscribers.
    Event(Event),
    /// Report that the neighbours have acknowledged this node's leave.
    Departed,
}

/// The output buffer to which the state machine appends effects.
pub type Effects = Vec<Effect>;
