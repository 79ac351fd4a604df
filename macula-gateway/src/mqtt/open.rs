//! The MQTT handshake, from the first byte to CONNACK.

use std::sync::Arc;
use std::time::Duration;

use macula_gateway_core::client::Client;
use macula_gateway_core::client_log::Claimed;
use macula_gateway_core::connection::Peer;
use macula_gateway_core::delivery::SessionName;
use macula_gateway_core::error::SignInError;
use macula_gateway_core::hub::{Hub, Login};
use macula_gateway_core::metrics::Protocol;
use macula_gateway_core::session::{AttachError, Promise, SessionOptions};
use macula_mqtt::codec::{Accepted, Connect, Fault, Frame, Reason, Version};
use tokio::time::Instant;

use super::machine::aliases::TOPIC_ALIAS_MAXIMUM;
use super::machine::{ConnectOptions, Machine, RECEIVE_MAXIMUM};
use super::serve::{ClientConnection, CloseReason};
use super::transport::Transport;

/// The packet type of CONNECT.
const CONNECT: u8 = 1;

/// Maximum size of a CONNECT, which is read before authentication.
const CONNECT_BYTES_MAX: usize = 256 * 1024;

/// Upper bound on the size of a CONNACK with a Reason String.
const REASON_BYTES_MAX: u32 = 512;

/// Reads CONNECT, authenticates the client, attaches its session and responds with CONNACK. Logs any refusal.
pub(super) async fn open(
    hub: &Arc<Hub>,
    mut transport: Transport,
    peer: &Peer,
) -> Result<Box<ClientConnection>, CloseReason> {
    let frame = first_packet(&mut transport).await.inspect_err(|ended| {
        if let CloseReason::Fault(fault) = ended {
            hub.client_log.refused(Claimed::unknown(peer.from), fault.why);
        }
    })?;
    let connect = match Connect::read(&frame) {
        Ok(connect) => connect,
        Err(fault) => {
            hub.client_log.refused(Claimed::unknown(peer.from), fault.why);
            return refuse(transport, Connect::version(&frame), fault, false).await;
        }
    };
    let claimed = Claimed { from: peer.from, user: connect.user.unwrap_or_default(), id: connect.client_id };
    let version = connect.version;
    // The Reason String must be omitted if it could exceed the client's Maximum Packet Size (section
    // 3.2.2.3.9).
    let takes_reasons = connect.properties.maximum_packet_size.is_none_or(|bytes| bytes > REASON_BYTES_MAX);
    let assigned = connect.client_id.is_empty().then(fresh_id);
    let id = assigned.as_deref().unwrap_or(connect.client_id);
    let opening = match ConnectOptions::of(&connect) {
        Ok(opening) => opening,
        Err(fault) => {
            hub.client_log.refused(claimed, fault.why);
            return refuse(transport, version, fault, takes_reasons).await;
        }
    };
    // The hub logs a failed sign-in.
    let client = match sign_in(hub, &connect, id, peer).await {
        Ok(client) => client,
        Err(fault) => return refuse(transport, version, fault, takes_reasons).await,
    };
    client.version.get_or_init(|| version.label());
    client.keep_alive_secs.get_or_init(|| connect.keep_alive);
    let expires_after = opening.expires_after;
    let options = SessionOptions {
        starts_clean: connect.starts_clean,
        expires_after,
        // Publishers need not wait for a client whose session ends with its connection.
        promise: if expires_after.is_zero() { Promise::Queued } else { Promise::Written },
        in_flight_max: opening.in_flight_max,
        will: opening.will,
    };
    let name = SessionName { user: client.user().clone(), id: client.id.clone() };
    let (attached, resumed) = match hub.sessions.attach(&client, name, options).await {
        Ok(attached) => attached,
        Err(AttachError::Full(exceeded)) => {
            let fault = Fault { reason: Reason::QuotaExceeded, why: exceeded.summary() };
            hub.client_log.refused(claimed, fault.why);
            return refuse(transport, version, fault, takes_reasons).await;
        }
    };
    attached.reconnect_on_loss();
    attached.taken_over().await;
    attached.resumed().await;
    if hub.stop.is_cancelled() {
        // The store may have closed meanwhile, and would not keep a new session. If it does, the client would later be told
        // that its session is present, and would not subscribe.
        if !resumed.was_there {
            attached.drop_will();
            attached.expire_after(Duration::ZERO);
        }
        let fault = Fault { reason: Reason::ServerUnavailable, why: "the gateway is shutting down" };
        return refuse(transport, version, fault, takes_reasons).await;
    }
    let expiry_max = hub.node.operator().config().gateway.session_expiry_max;
    let accepted = Accepted {
        session_present: resumed.was_there && !connect.starts_clean && version != Version::V31,
        topic_alias_maximum: TOPIC_ALIAS_MAXIMUM,
        client_id: assigned.as_deref(),
        session_expiry: (expires_after > expiry_max)
            .then(|| u32::try_from(expiry_max.as_secs()).unwrap_or(u32::MAX)),
        receive_maximum: RECEIVE_MAXIMUM,
    };
    transport.out.accept(version, accepted);
    if connect
        .properties
        .maximum_packet_size
        .is_some_and(|bytes_max| transport.out.len() > bytes_max as usize)
    {
        attached.drop_will();
        let why = "CONNACK exceeds the client's maximum packet size";
        hub.client_log.refused(claimed, why);
        return Err(Fault { reason: Reason::PacketTooLarge, why }.into());
    }
    let mut machine = Machine::new(&connect, &resumed.received, Instant::now());
    machine.payload_bytes_max = hub.node.operator().config().pubsub.payload_bytes_max;
    peer.dead_peer_timeout.raise_to(machine.silence_max());
    machine.resume(&mut transport.out);
    Ok(Box::new(ClientConnection::new(hub.clone(), client, attached, machine, transport)))
}

async fn first_packet(transport: &mut Transport) -> Result<Frame, CloseReason> {
    loop {
        if !transport.may_begin_with(CONNECT) {
            return Err(Fault::protocol("the first packet must be CONNECT").into());
        }
        match transport.frame(CONNECT_BYTES_MAX)? {
            Some(frame) => return Ok(frame),
            None => transport.turn(true).await?,
        }
    }
}

async fn sign_in(
    hub: &Hub,
    connect: &Connect<'_>,
    client_id: &str,
    peer: &Peer,
) -> Result<Arc<Client>, Fault> {
    let login =
        Login { name: connect.user, password: connect.password, peer, protocol: Protocol::Mqtt, client_id };
    hub.sign_in(login).await.map_err(|error| match error {
        SignInError::PasswordNeeded => Fault { reason: Reason::NotAuthorized, why: "no user name" },
        SignInError::UnknownHost => Fault { reason: Reason::NotAuthorized, why: "unknown host name" },
        SignInError::Certificate(rejection) => Fault { reason: Reason::NotAuthorized, why: rejection.why() },
        SignInError::Wrong => Fault { reason: Reason::NotAuthorized, why: "wrong user name or password" },
        SignInError::TooManyAttempts => {
            Fault { reason: Reason::ConnectionRate, why: "too many failed attempts" }
        }
        SignInError::Full(exceeded) => Fault { reason: Reason::QuotaExceeded, why: exceeded.summary() },
        SignInError::UsersFile => {
            Fault { reason: Reason::ServerUnavailable, why: "the gateway cannot read its users file" }
        }
        SignInError::Unavailable => {
            Fault { reason: Reason::ServerUnavailable, why: "passwords cannot be checked" }
        }
        SignInError::Starting => Fault { reason: Reason::ServerUnavailable, why: "the gateway is starting" },
    })
}

/// Generates an Assigned Client Identifier in mosquitto's format.
fn fresh_id() -> String {
    let id = format!("{:032x}", rand::random::<u128>());
    format!("auto-{}-{}-{}-{}-{}", &id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..])
}

async fn refuse(
    mut transport: Transport,
    version: Version,
    fault: Fault,
    takes_reason: bool,
) -> Result<Box<ClientConnection>, CloseReason> {
    transport.out.refuse(version, fault.reason, if takes_reason { fault.why } else { "" });
    transport.flush().await?;
    Err(fault.into())
}
