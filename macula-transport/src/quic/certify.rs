//! The protocol for requesting a certificate from an issuer, over a dedicated connection.
//!
//! ```text
//!   applicant                                              issuer
//!      │ TLS, ALPN macula-certify/1, with a valid or expired  │
//!      │ certificate or a ticket's key ──────────────────────▶│ refuses all others in the handshake
//!      │                                                      │
//!      │──────────── one request, end of the stream ─────────▶│ Issuer::answer
//!      │◀──────────── one answer, end of the stream ──────────│
//!      │──────────────── CONNECTION_CLOSE ───────────────────▶│
//! ```
//!
//! The whole exchange must complete within the handshake timeout. It counts towards the limits on half-open
//! handshakes and on connections per source.
//!
//! Tickets have no field for relays. An applicant that finds another member at an issuer's address asks it
//! for an introduction, so a ticket also works through seeds.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Capabilities, Frame, FrameDecoder, NodeId, ProtoError};
use quinn::{Connection, RecvStream, SendStream};
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::attempt::{Attempt, Handshaken, failure};
use super::certificate::{key_and_subject, peer_chain};
use super::chain::Certified;
use super::config::{BindError, QuicConfig};
use super::crypto::provider;
use super::tls::Credentials;
use super::transport::{Inner, QuicTransport};
use super::trust::{Trust, TrustError, TrustStore};
use crate::metrics::Dropped;
use crate::{AddressBook, CloseReason, Identity, Refusal, TransportError};

/// The ALPN protocol (RFC 7301) for certificate requests.
pub(crate) const ALPN: &str = "macula-certify/1";
/// TLS exporter label for the channel binding of a request. It differs from the label for hellos.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-macula-certify";
/// Maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of a response, in bytes. A response may contain several chains.
const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of requests that an issuer processes concurrently. Further requests wait.
const CONCURRENT_REQUESTS_MAX: usize = 16;
/// How long the issuer waits for the applicant to close the connection after receiving the response.
const LINGER: Duration = Duration::from_millis(250);
/// Delay before an introduction is requested, to give the direct attempts a head start.
const INTRODUCTION_DELAY: Duration = Duration::from_millis(500);

/// Socket buffer size for the applicant, which only needs one small exchange.
const SOCKET_BUFFER_BYTES: usize = 64 * 1024;

/// A service that issues certificates to other nodes.
pub trait Issuer: Send + Sync + 'static {
    /// Returns the authorities whose certificates entitle a node to request a renewal.
    ///
    /// This is called once, when the issuer is installed. The result is only used while this node accepts any
    /// peer (`Trust::Open`). Otherwise, the node's configured authorities apply.
    fn authorities(&self) -> Vec<CertificateDer<'static>>;

    /// Checks whether a key without a certificate, such as the key in an invitation ticket, may make a
    /// request.
    ///
    /// This must have no side effects. It is called more than once per request, and the first call happens
    /// before the peer has proven possession of the key.
    ///
    /// # Errors
    /// The certificate-related refusal to send to the applicant: [`Refusal::UnknownAuthority`] for an unknown
    /// key, [`Refusal::Expired`] or [`Refusal::Revoked`].
    fn admits(&self, key: NodeId) -> Result<(), Refusal>;

    /// Answers a request. The future is dropped on timeout, and the response may be lost in transit. In
    /// either case, the applicant repeats its request.
    fn answer(&self, applicant: Applicant, request: Frame) -> Pin<Box<dyn Future<Output = Frame> + Send>>;
}

/// A peer that is requesting a certificate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Applicant {
    /// The id of the key that the applicant authenticated with.
    pub key: NodeId,
    /// The applicant's current certificate, which may be expired but not revoked. `None` for a key accepted
    /// by [`Issuer::admits`].
    pub certified: Option<Certified>,
    /// The applicant's address.
    pub from: SocketAddr,
    /// A channel binding known only to the two ends of this connection (RFC 5705).
    pub binding: [u8; 32],
}

/// An installed [`Issuer`] with its trust store and concurrency limit.
pub(super) struct IssuerState {
    issuer: Arc<dyn Issuer>,
    authorities: TrustStore,
    permits: Semaphore,
}

impl IssuerState {
    fn new(issuer: Arc<dyn Issuer>) -> Result<Self, TrustError> {
        let trust = Trust::Authority { roots: issuer.authorities(), crls: Vec::new() };
        let authorities = TrustStore::new(&trust, &[], provider().signature_verification_algorithms.all)?;
        Ok(Self { issuer, authorities, permits: Semaphore::new(CONCURRENT_REQUESTS_MAX) })
    }
}

impl fmt::Debug for IssuerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuing").finish_non_exhaustive()
    }
}

impl QuicTransport {
    /// Installs an issuer for certificate requests, or removes it with `None`.
    ///
    /// # Errors
    /// [`TrustError`] if the issuer's authorities are missing or invalid. The previous issuer then stays in
    /// place.
    pub fn set_issuer(&self, issuer: Option<Arc<dyn Issuer>>) -> Result<(), TrustError> {
        let issuing = issuer.map(IssuerState::new).transpose()?;
        *self.inner.credentials.issuing.write() = issuing.map(Arc::new);
        Ok(())
    }
}

impl Credentials {
    /// Checks that the owner of `chain` may request a certificate. Returns the owner's id, and the contents
    /// of its certificate if a known authority issued it.
    pub(super) fn applicant(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(NodeId, Option<Certified>), Refusal> {
        let issuing = self.issuing.read().clone().ok_or(Refusal::Version)?;
        let leaf = chain
            .first()
            .ok_or_else(|| Refusal::BadCertificate("the peer presented no certificate".into()))?;
        let (key, subject_matches) = key_and_subject(leaf)?;
        let key = key.node_id();
        let trust = self.trust();
        if !subject_matches {
            return Err(Refusal::SubjectMismatch);
        }
        let authorities = if trust.is_open() { &issuing.authorities } else { &*trust };
        match authorities.certified(chain, now) {
            Ok(_) if self.is_revoked(&key, leaf) => Err(Refusal::Revoked),
            Ok(certified) => Ok((key, Some(certified))),
            Err(Refusal::UnknownAuthority) => issuing.issuer.admits(key).map(|()| (key, None)),
            Err(refusal) => Err(refusal),
        }
    }
}

impl Inner {
    /// Serves the single request of a certificate connection.
    pub(super) async fn certify(&self, connection: &Connection, from: SocketAddr) -> Result<(), String> {
        // Repeat the handshake's check, because possession of the key is only proven now, and a ticket may
        // have been used up in the meantime.
        let checked = self.credentials.applicant(&peer_chain(connection), UnixTime::now());
        let (key, certified) = checked.map_err(|refusal| {
            self.metrics.refused(&refusal);
            connection.close(refusal.close_code(), refusal.reason_text().as_bytes());
            refusal.to_string()
        })?;
        let issuing =
            self.credentials.issuing.read().clone().ok_or("this node no longer issues certificates")?;
        let applicant = Applicant { key, certified, from, binding: binding(connection)? };
        let (mut tx, mut rx) = connection.accept_bi().await.map_err(|error| error.to_string())?;
        let request = receive(&mut rx, REQUEST_BYTES_MAX).await.inspect_err(|_| {
            self.metrics.dropped(Dropped::BadFrame);
            connection.close(CloseReason::Protocol.code().into(), b"");
        })?;
        let answer = {
            let _permit = issuing.permits.acquire().await.map_err(|error| error.to_string())?;
            issuing.issuer.answer(applicant, request).await
        };
        send(&mut tx, &answer).await?;
        let _ = tx.stopped().await;
        let _ = timeout(LINGER, connection.closed()).await;
        connection.close(CloseReason::Shutdown.code().into(), b"");
        Ok(())
    }
}

/// Requests a certificate from the node `issuer`, using a temporary socket. `addrs` may also lead to other
/// members, which then relay the request.
///
/// `shown` is the identity to present: a valid or expired certificate, or a ticket's key. The issuer is
/// authenticated by its id only, so its certificate need not chain to an authority. `request` receives the
/// [`Applicant::binding`] and the issuer's chain, and may return `None` to abort.
///
/// # Errors
/// [`TransportError::Refused`] with the result of [`Issuer::admits`], or with [`Refusal::Version`] if the
/// node has no issuer. Also [`TransportError::WrongPeer`], [`TransportError::Unreachable`] and
/// [`TransportError::Connection`]. [`TransportError::RefusalReported`] if the issuer was not reached, and
/// another node reported its refusal.
pub async fn ask_issuer(
    shown: &Identity,
    issuer: NodeId,
    addrs: &[SocketAddr],
    request: impl FnOnce(&[u8; 32], &[CertificateDer<'_>]) -> Option<Frame>,
    within: Duration,
) -> Result<Frame, TransportError> {
    let addr = *addrs.first().ok_or(TransportError::NoAddress(issuer))?;
    let transport = applicant_transport(shown, addrs)
        .map_err(|error| TransportError::Connection { addr, cause: error.to_string() })?;
    let mut setback = None;
    let asked = async {
        let begun = Instant::now();
        let (connection, addr) = connect_to_issuer(&transport.inner, issuer, addrs, &mut setback)
            .await
            .map_err(unauthenticated)?;
        setback = None;
        let addr = transport.inner.paths.next_hop(addr);
        let answer =
            exchange(&connection, request).await.map_err(|cause| match connection.close_reason() {
                Some(error) => failure(error, addr, begun),
                None => TransportError::Connection { addr, cause },
            })?;
        connection.close(CloseReason::Shutdown.code().into(), b"");
        Ok(answer)
    };
    let unreachable = || TransportError::Unreachable { addrs: addrs.to_vec(), waited: within };
    let outcome = timeout(within, asked).await;
    outcome.unwrap_or_else(|_| Err(setback.map_or_else(unreachable, unauthenticated)))
}

/// Marks a revocation that arrived before the issuer was authenticated as a mere report. The issuer itself sees
/// the applicant's certificate only after it has proven its own key.
fn unauthenticated(error: TransportError) -> TransportError {
    match error {
        TransportError::Refused { addr, refusal: refusal @ Refusal::Revoked } => {
            TransportError::RefusalReported { addr, refusal }
        }
        error => error,
    }
}

/// Dials `addrs`. If they do not lead to the issuer, asks the nodes there for an introduction.
///
/// `setback` receives the error to report if the caller stops waiting.
async fn connect_to_issuer(
    inner: &Arc<Inner>,
    issuer: NodeId,
    addrs: &[SocketAddr],
    setback: &mut Option<TransportError>,
) -> Handshaken {
    let mut direct = pin!(Attempt::new(inner, Some(issuer)).any_path(addrs.to_vec(), None));
    let error = match timeout(INTRODUCTION_DELAY, &mut direct).await {
        Ok(Ok(connected)) => return Ok(connected),
        Ok(Err(error)) => error,
        Err(_elapsed) => tokio::select! {
            Some(introduced) = inner.connect_by_introduction(issuer, addrs, setback) => return Ok(introduced),
            direct = direct => match direct {
                Ok(connected) => return Ok(connected),
                Err(error) => error,
            },
        },
    };
    let introduced = inner.connect_by_introduction(issuer, addrs, setback).await;
    introduced.ok_or_else(|| setback.take().unwrap_or(error))
}

fn applicant_transport(shown: &Identity, addrs: &[SocketAddr]) -> Result<QuicTransport, BindError> {
    let bind = |listen| QuicTransport::bind(applicant_config(shown, listen), Arc::new(AddressBook::new(1)));
    let any_v4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    if addrs.iter().all(SocketAddr::is_ipv4) {
        return bind(any_v4);
    }
    // A machine without IPv6 may still reach the issuer's other addresses.
    bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))).or_else(|_| bind(any_v4))
}

fn applicant_config(shown: &Identity, listen: SocketAddr) -> QuicConfig {
    let mut config = QuicConfig::new(shown.clone(), listen);
    config.alpn = vec![ALPN.into()];
    config.is_reachable = false;
    config.capabilities = Capabilities::PATHS;
    config.socket_buffer_bytes = SOCKET_BUFFER_BYTES;
    config
}

async fn exchange(
    connection: &Connection,
    request: impl FnOnce(&[u8; 32], &[CertificateDer<'_>]) -> Option<Frame>,
) -> Result<Frame, String> {
    let request = request(&binding(connection)?, &peer_chain(connection)).ok_or("the request was aborted")?;
    let (mut tx, mut rx) = connection.open_bi().await.map_err(|error| error.to_string())?;
    send(&mut tx, &request).await?;
    receive(&mut rx, ANSWER_BYTES_MAX).await
}

fn binding(connection: &Connection) -> Result<[u8; 32], String> {
    let mut binding = [0; 32];
    let exported = connection.export_keying_material(&mut binding, EXPORTER_LABEL, b"");
    exported.map(|()| binding).map_err(|_| "cannot export keying material from the TLS session".into())
}

/// Sends one frame and finishes the stream.
pub(super) async fn send(tx: &mut SendStream, frame: &Frame) -> Result<(), String> {
    tx.write_all(&frame.to_bytes()).await.map_err(|error| error.to_string())?;
    tx.finish().map_err(|error| error.to_string())
}

/// Reads the stream to its end, which must contain exactly one frame.
pub(super) async fn receive(rx: &mut RecvStream, bytes_max: usize) -> Result<Frame, String> {
    let bytes = rx.read_to_end(bytes_max).await.map_err(|error| error.to_string())?;
    let mut decoder = FrameDecoder::default();
    decoder.feed(bytes.into());
    match decoder.next_frame() {
        Ok(Some(frame)) if decoder.pending_bytes() == 0 => Ok(frame),
        Ok(_) => Err(ProtoError::Malformed.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
#[path = "certify_test.rs"]
mod tests;
