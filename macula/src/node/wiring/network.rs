//! Connects the transport's relays and reachability to the membership.

use macula_membership::Member;
use macula_proto::NETWORK_TAG;
use macula_transport::QuicTransport;
use tokio_util::sync::CancellationToken;

use crate::node::core::{Core, task};
use crate::node::wiring::tags;
use crate::supervisor::{SpawnError, Supervisor};

/// Passes a member's current state to the transport.
pub(crate) fn learn_member(core: &Core, member: &Member) {
    let Some(quic) = core.transport.as_quic().filter(|_| core.membership.supports_tags()) else { return };
    if member.state.is_present() {
        quic.learn_member(member.id(), member.network());
    } else {
        quic.forget_member(member.id());
    }
}

/// Starts the task that publishes this node's reachability and relays.
pub(crate) fn spawn(core: &Core, supervisor: &Supervisor) -> Result<(), SpawnError> {
    let Some(quic) = core.transport.as_quic().filter(|_| core.membership.supports_tags()).cloned() else {
        return Ok(());
    };
    let core = core.clone();
    supervisor.spawn(task::NETWORK, move |stop| publish(core.clone(), quic.clone(), stop))
}

async fn publish(core: Core, quic: QuicTransport, stop: CancellationToken) {
    let mut network = quic.watch_network();
    loop {
        let value = network.borrow_and_update().to_string();
        tags::set_reserved(&core, NETWORK_TAG, Some(value));
        if !matches!(stop.run_until_cancelled(network.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}
