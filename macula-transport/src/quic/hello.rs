//! The hello exchange, which negotiates version and realms and binds the peer's contact to the TLS session.
//!
//! ```text
//!   dialler                         listener
//!      │──────────── HELLO ────────────▶│  checks
//!      │                               up
//!      │◀─────── HELLO, WELCOME ────────│
//!   checks                              │
//!     up                                │
//!      │─────────── WELCOME ───────────▶│
//! ```
//!
//! By the time a dial returns, both sides have added the connection to their pools. To refuse the peer, a
//! side sends the refusal code in its WELCOME frame and closes the connection with that refusal.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::limits::REALMS_MAX;
use macula_proto::{
    Capabilities, Contact, Domain, Ed25519Verifier, Frame, FrameKind, NodeId, Realm, Version, VersionRange,
    decode, open, seal, wire,
};
use prost::Message as _;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, WriteError};

use super::addresses::canonical;
use super::board::Board;
use super::certificate::peer_chain;
use super::codes::refusal_of;
use super::path::is_virtual;
use super::stream::FrameReader;
use crate::{Claims, Identity, Refusal, StreamError};

/// TLS exporter label for the hello's channel binding (RFC 5705), modelled on RFC 9266.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-macula-hello";
const BINDING_BYTES: usize = 32;
/// Maximum size of a hello, in bytes. A hello with 64 realms takes about 5,000 bytes.
const HELLO_BYTES_MAX: usize = 32 * 1024;
/// Length at which a peer's agent string is truncated.
const AGENT_BYTES_MAX: usize = 64;
/// How long to wait for the peer to acknowledge a refusal before closing the connection.
const LINGER: Duration = Duration::from_millis(250);

/// The contents of this node's hello.
#[derive(Clone, Debug)]
pub(crate) struct LocalHello {
    pub(crate) contact: Contact,
    pub(crate) realms: Vec<Realm>,
    pub(crate) capabilities: Capabilities,
    pub(crate) versions: VersionRange,
    pub(crate) agent: String,
    pub(crate) instance: u64,
    pub(crate) board: Board,
    /// How long this process has been serving.
    pub(crate) age: Duration,
    /// Whether this node requires CA-issued certificates. Used to validate the peer's hello, and not sent.
    pub(crate) is_closed: bool,
}

/// The validated contents of a peer's hello.
#[derive(Clone, Debug)]
pub(crate) struct PeerHello {
    pub(crate) contact: Contact,
    pub(crate) realms: Vec<Realm>,
    pub(crate) capabilities: Capabilities,
    pub(crate) version: Version,
    pub(crate) agent: String,
    pub(crate) instance: u64,
    pub(crate) board: Board,
    /// How long the peer's process has been serving, or zero if it did not report that.
    pub(crate) age: Duration,
}

/// Errors from the hello exchange.
#[derive(Debug)]
pub(crate) enum HelloError {
    /// The peer refused this node.
    Refused(Refusal),
    /// This node refused the peer.
    Refusing(Refusal),
    /// The peer violated the protocol.
    Protocol(String),
    /// The connection failed.
    Connection(ConnectionError),
}

/// Runs the dialler's side of the exchange. `peer` is the id in the peer's certificate.
pub(crate) async fn initiate_hello(
    connection: &Connection,
    me: &LocalHello,
    identity: &Identity,
    peer: NodeId,
) -> Result<PeerHello, HelloError> {
    let (mut tx, rx) = connection.open_bi().await.map_err(broken)?;
    let mut rx = FrameReader::with_partial_max(rx, HELLO_BYTES_MAX);
    let binding = binding(connection)?;
    send(&mut tx, &hello(me, identity, &binding)?).await?;
    let answer = receive(&mut rx, FrameKind::HELLO).await?;
    let named = named_realms(connection, me);
    let checked = check(&answer, me, peer, named, &binding, connection.remote_address());
    if let Err(refusal) = &checked {
        return Err(refuse(connection, &mut tx, refusal.clone()).await);
    }
    welcomed(&receive(&mut rx, FrameKind::WELCOME).await?)?;
    send(&mut tx, &welcome(None)?).await?;
    let _ = tx.finish();
    checked.map_err(HelloError::Refusing)
}

/// Runs the listener's side of the exchange. `admit` registers or refuses the peer before WELCOME is sent, so
/// that the peer is already in this node's pool when its dial returns.
pub(crate) async fn accept_hello<F: Future<Output = Result<(), Refusal>>>(
    connection: &Connection,
    me: &LocalHello,
    identity: &Identity,
    peer: NodeId,
    admit: impl FnOnce(PeerHello) -> F,
) -> Result<(), HelloError> {
    let (mut tx, rx) = connection.accept_bi().await.map_err(broken)?;
    let mut rx = FrameReader::with_partial_max(rx, HELLO_BYTES_MAX);
    let binding = binding(connection)?;
    let theirs = receive(&mut rx, FrameKind::HELLO).await?;
    let named = named_realms(connection, me);
    let checked = check(&theirs, me, peer, named, &binding, connection.remote_address());
    send(&mut tx, &hello(me, identity, &binding)?).await?;
    let admitted = match checked {
        Ok(theirs) => admit(theirs).await,
        Err(refusal) => Err(refusal),
    };
    if let Err(refusal) = admitted {
        return Err(refuse(connection, &mut tx, refusal).await);
    }
    send(&mut tx, &welcome(None)?).await?;
    let _ = tx.finish();
    welcomed(&receive(&mut rx, FrameKind::WELCOME).await?)
}

/// Exports the channel binding, which only the two ends of this TLS session know.
fn binding(connection: &Connection) -> Result<[u8; BINDING_BYTES], HelloError> {
    let mut binding = [0; BINDING_BYTES];
    connection
        .export_keying_material(&mut binding, EXPORTER_LABEL, b"")
        .map_err(|_| HelloError::Protocol("cannot export keying material from the TLS session".into()))?;
    Ok(binding)
}

fn hello(me: &LocalHello, identity: &Identity, binding: &[u8]) -> Result<Frame, HelloError> {
    let body = wire::HelloBody {
        major: me.versions.major,
        minor_min: me.versions.minor_min,
        minor_max: me.versions.minor_max,
        capabilities: me.capabilities.0,
        realms: me.realms.iter().map(Realm::to_wire).collect(),
        contact: Some(me.contact.to_wire()),
        agent: me.agent.clone(),
        binding: Bytes::copy_from_slice(binding),
        instance: me.instance,
        age_ms: u64::try_from(me.age.as_millis()).unwrap_or(u64::MAX),
        lineage: me.board.lineage.iter().flat_map(|epoch| epoch.to_be_bytes()).collect(),
        hardware: me.board.hardware,
        host_name: me.board.host_name.clone(),
    };
    let signed = seal(identity.secret(), Domain::HELLO, body.encode_to_vec().into());
    frame(FrameKind::HELLO, &wire::Hello { signed: Some(signed) })
}

fn welcome(refusal: Option<&Refusal>) -> Result<Frame, HelloError> {
    let (refusal, reason) =
        refusal.map(|refusal| (refusal.code(), refusal.reason_text())).unwrap_or_default();
    frame(FrameKind::WELCOME, &wire::Welcome { refusal, reason })
}

fn frame(kind: FrameKind, header: &impl prost::Message) -> Result<Frame, HelloError> {
    Frame::new(kind, header, Bytes::new()).map_err(|cause| HelloError::Protocol(cause.to_string()))
}

/// Returns the realms that the peer's certificate allows. Returns `None` if the certificate does not restrict
/// realms, or if this node does not require CA-issued certificates.
fn named_realms(connection: &Connection, me: &LocalHello) -> Option<Vec<Realm>> {
    let chain = peer_chain(connection);
    chain.first().filter(|_| me.is_closed).and_then(Claims::of)?.realms
}

/// Validates a peer's hello. `named` lists the realms that the peer's certificate allows.
///
/// A peer that is certified only for other realms is still accepted, because all realms of a mesh share
/// membership and the directory.
pub(super) fn check(
    frame: &Frame,
    me: &LocalHello,
    peer: NodeId,
    named: Option<Vec<Realm>>,
    binding: &[u8],
    remote: SocketAddr,
) -> Result<PeerHello, Refusal> {
    let tampered = Refusal::TamperedHello;
    let hello: wire::Hello = frame.header().map_err(|_| tampered.clone())?;
    let (signer, body) =
        open(&Ed25519Verifier, Domain::HELLO, hello.signed.as_ref()).map_err(|_| tampered.clone())?;
    let body = decode::<wire::HelloBody>(body).map_err(|_| tampered.clone())?;
    let contact = Contact::from_wire(body.contact.as_ref()).map_err(|_| tampered.clone())?;
    if signer != peer || contact.id != peer || body.binding != binding || body.realms.len() > REALMS_MAX {
        return Err(tampered);
    }
    let theirs = VersionRange { major: body.major, minor_min: body.minor_min, minor_max: body.minor_max };
    let version = me.versions.agree(theirs).ok_or(Refusal::Version)?;
    // Skip realm names that this version cannot parse, since this node cannot be in them.
    let mut realms: BTreeSet<Realm> =
        body.realms.iter().filter_map(|name| Realm::from_wire(name).ok()).collect();
    match named {
        Some(named) => realms.retain(|realm| named.contains(realm)),
        None if me.realms.iter().any(|realm| realms.contains(realm)) => {}
        None => return Err(Refusal::Realm),
    }
    Ok(PeerHello {
        contact: reachable(contact, remote),
        realms: realms.into_iter().collect(),
        capabilities: Capabilities(body.capabilities),
        version,
        agent: body.agent.chars().filter(|c| !c.is_control()).take(AGENT_BYTES_MAX).collect(),
        instance: body.instance,
        board: Board::from_wire(&body),
        age: Duration::from_millis(body.age_ms),
    })
}

/// Removes unusable addresses, and falls back to the peer's source address if none remain. The source address
/// can be dialled because peers send from their listening port.
fn reachable(mut contact: Contact, remote: SocketAddr) -> Contact {
    contact.addrs.retain(|addr| !addr.ip().is_unspecified() && !addr.ip().is_multicast() && addr.port() != 0);
    let remote = canonical(remote);
    if contact.addrs.is_empty() && !is_virtual(remote) {
        contact.addrs.push(remote);
    }
    contact
}

async fn refuse(connection: &Connection, tx: &mut SendStream, refusal: Refusal) -> HelloError {
    if let Ok(rejection) = welcome(Some(&refusal))
        && send(tx, &rejection).await.is_ok()
        && tx.finish().is_ok()
    {
        let _ = tokio::time::timeout(LINGER, tx.stopped()).await;
    }
    connection.close(refusal.close_code(), refusal.reason_text().as_bytes());
    HelloError::Refusing(refusal)
}

pub(super) fn welcomed(frame: &Frame) -> Result<(), HelloError> {
    let welcome: wire::Welcome = frame.header().map_err(|cause| HelloError::Protocol(cause.to_string()))?;
    match welcome.refusal {
        0 => Ok(()),
        code => Err(HelloError::Refused(Refusal::from_code(code, &welcome.reason))),
    }
}

async fn send(tx: &mut SendStream, frame: &Frame) -> Result<(), HelloError> {
    tx.write_all(&frame.to_bytes()).await.map_err(|error| match error {
        WriteError::ConnectionLost(error) => broken(error),
        other => HelloError::Protocol(other.to_string()),
    })
}

async fn receive(rx: &mut FrameReader<RecvStream>, kind: FrameKind) -> Result<Frame, HelloError> {
    let frame = rx.next().await.map_err(|error| match error {
        super::stream::FrameReadError::Read(ReadError::ConnectionLost(error)) => broken(error),
        other => HelloError::Protocol(StreamError::from(other).to_string()),
    })?;
    match frame {
        Some(frame) if frame.kind() == kind => Ok(frame),
        Some(other) => Err(HelloError::Protocol(format!("expected {kind}, received {}", other.kind()))),
        None => Err(HelloError::Protocol(format!("expected {kind}, but the stream ended"))),
    }
}

fn broken(error: ConnectionError) -> HelloError {
    refusal_of(&error).map_or(HelloError::Connection(error), HelloError::Refused)
}

#[cfg(test)]
#[path = "hello_test.rs"]
mod tests;
