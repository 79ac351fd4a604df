//! How a node gets its certificate from one that issues them, over connections that are good for nothing else.
//!
//! ```text
//!   applicant                                              issuer
//!      │ TLS, ALPN macula-certify/1. Shows its certificate,   │
//!      │ valid or expired, or the key of a ticket ───────────▶│ others do not get through the handshake
//!      │                                                      │
//!      │──────────── one request, end of the stream ─────────▶│ Issuer::answer
//!      │◀──────────── one answer, end of the stream ──────────│
//!      │──────────────── CONNECTION_CLOSE ───────────────────▶│
//! ```
//!
//! All of it has to happen within the time of a handshake, and counts towards the limits of handshakes under way and of connections
//! from one source.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Frame, FrameDecoder, NodeId, ProtoError};
use quinn::{Connection, RecvStream, SendStream};
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::certificate::{key_and_subject, shown_by};
use super::chain::Certified;
use super::config::{BindError, QuicConfig};
use super::dial::failure;
use super::tls::{Credentials, provider};
use super::transport::{Inner, QuicTransport};
use super::trust::{Trust, TrustError, TrustStore};
use crate::metrics::Dropped;
use crate::{AddressBook, CloseReason, Identity, Refusal, TransportError};

/// The application protocol (RFC 7301) of these connections.
pub(crate) const ALPN: &str = "macula-certify/1";
/// What a request is bound by, in place of a hello's binding.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-macula-certify";
/// Longest request, in bytes.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Longest answer, in bytes: it may hold several chains.
const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// Requests that an issuer works on at a time; others wait.
const TURNS: usize = 16;
/// How long the issuer waits for the applicant to close the connection once it has the answer.
const LAST_WORDS: Duration = Duration::from_millis(250);
/// One small exchange needs no more of the kernel.
const SOCKET_BUFFER_BYTES: usize = 64 * 1024;

/// Issues certificates to nodes that ask for them.
pub trait Issuer: Send + Sync + 'static {
    /// The authorities whose certificates let a node ask for a new one. They are asked for once, and count while this node itself
    /// believes anyone; otherwise those that it believes do.
    fn authorities(&self) -> Vec<CertificateDer<'static>>;

    /// Whether a key that no authority has certified may ask, as that of a ticket. It is asked about more than once, and first before the
    /// peer has proven that it has the key, so that this must change nothing.
    ///
    /// # Errors
    /// What the applicant is told, of those that concern certificates: [`Refusal::UnknownAuthority`] if nothing is known of the key,
    /// [`Refusal::Expired`], [`Refusal::Revoked`].
    fn admits(&self, key: NodeId) -> Result<(), Refusal>;

    /// Answers a request. The future is dropped if that takes too long, and the answer may be lost on its way: then the same applicant
    /// asks again.
    fn answer(&self, applicant: Applicant, request: Frame) -> Pin<Box<dyn Future<Output = Frame> + Send>>;
}

/// Who asks for a certificate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Applicant {
    /// The id of the key that it proved to have.
    pub key: NodeId,
    /// What an authority has said of that key: it may be expired, but not revoked. `None` for a key that [`Issuer::admits`].
    pub certified: Option<Certified>,
    /// Where it asks from.
    pub from: SocketAddr,
    /// 32 bytes that only the two ends of this connection know (RFC 5705).
    pub binding: [u8; 32],
}

/// An [`Issuer`] at work.
pub(super) struct Issuing {
    issuer: Arc<dyn Issuer>,
    authorities: TrustStore,
    turns: Semaphore,
}

impl Issuing {
    fn new(issuer: Arc<dyn Issuer>) -> Result<Self, TrustError> {
        let trust = Trust::Authority { roots: issuer.authorities(), crls: Vec::new() };
        let authorities = TrustStore::new(&trust, &[], provider().signature_verification_algorithms.all)?;
        Ok(Self { issuer, authorities, turns: Semaphore::new(TURNS) })
    }
}

impl fmt::Debug for Issuing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuing").finish_non_exhaustive()
    }
}

impl QuicTransport {
    /// Lets nodes ask for certificates from now on, or no more.
    ///
    /// # Errors
    /// [`TrustError`] if the issuer's authorities are none; then the former issuer stays.
    pub fn set_issuer(&self, issuer: Option<Arc<dyn Issuer>>) -> Result<(), TrustError> {
        let issuing = issuer.map(Issuing::new).transpose()?;
        *self.inner.credentials.issuing.write() = issuing.map(Arc::new);
        Ok(())
    }
}

impl Credentials {
    /// Whose chain this is, if that node may ask for a certificate, and what an authority has said of it.
    pub(super) fn applicant(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(NodeId, Option<Certified>), Refusal> {
        let issuing = self.issuing.read().clone().ok_or(Refusal::Version)?;
        let leaf = chain.first().ok_or_else(|| Refusal::BadCertificate("the peer showed none".into()))?;
        let (key, names_it) = key_and_subject(leaf)?;
        let key = key.node_id();
        let trust = self.trust();
        if !names_it {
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
    /// Answers the one request of a peer that came for a certificate.
    pub(super) async fn certify(&self, connection: &Connection, from: SocketAddr) -> Result<(), String> {
        // Asked again, for its key is proven only now, and a ticket may have been used up meanwhile.
        let checked = self.credentials.applicant(&shown_by(connection), UnixTime::now());
        let (key, certified) = checked.map_err(|refusal| {
            self.metrics.refused(&refusal);
            connection.close(refusal.close_code(), refusal.words().as_bytes());
            refusal.to_string()
        })?;
        let issuing =
            self.credentials.issuing.read().clone().ok_or("this node issues no certificates any more")?;
        let applicant = Applicant { key, certified, from, binding: binding(connection)? };
        let (mut tx, mut rx) = connection.accept_bi().await.map_err(|error| error.to_string())?;
        let request = receive(&mut rx, REQUEST_BYTES_MAX).await.inspect_err(|_| {
            self.metrics.dropped(Dropped::BadFrame);
            connection.close(CloseReason::Protocol.code().into(), b"");
        })?;
        let answer = {
            let _turn = issuing.turns.acquire().await.map_err(|error| error.to_string())?;
            issuing.issuer.answer(applicant, request).await
        };
        send(&mut tx, &answer).await?;
        let _ = tx.stopped().await;
        let _ = timeout(LAST_WORDS, connection.closed()).await;
        connection.close(CloseReason::Shutdown.code().into(), b"");
        Ok(())
    }
}

/// Asks a node for a certificate, from a socket of its own. `shown` is this node's certificate, valid or expired, or the key of a
/// ticket; `issuer` is who must answer, and its certificate need not lead to any authority. `request` gets the 32 bytes of
/// [`Applicant::binding`] and the issuer's certificates, and may decide to ask for nothing.
///
/// # Errors
/// [`TransportError::Refused`] if the issuer does not let `shown` ask, with what [`Issuer::admits`] said, or with [`Refusal::Version`] if
/// the node issues no certificates; [`TransportError::WrongPeer`], [`TransportError::Unreachable`], [`TransportError::Connection`].
pub async fn ask_issuer(
    shown: &Identity,
    issuer: NodeId,
    addrs: &[SocketAddr],
    request: impl FnOnce(&[u8; 32], &[CertificateDer<'_>]) -> Option<Frame>,
    within: Duration,
) -> Result<Frame, TransportError> {
    let addr = *addrs.first().ok_or(TransportError::NoAddress(issuer))?;
    let transport = asking_transport(shown, addrs)
        .map_err(|error| TransportError::Connection { addr, cause: error.to_string() })?;
    let asked = async {
        let begun = Instant::now();
        let (connection, addr) = transport.inner.race(addrs.to_vec(), Some(issuer)).await?;
        let answer =
            exchange(&connection, request).await.map_err(|cause| match connection.close_reason() {
                Some(error) => failure(error, addr, begun),
                None => TransportError::Connection { addr, cause },
            })?;
        connection.close(CloseReason::Shutdown.code().into(), b"");
        Ok(answer)
    };
    let unreachable = || TransportError::Unreachable { addrs: addrs.to_vec(), waited: within };
    timeout(within, asked).await.unwrap_or_else(|_| Err(unreachable()))
}

fn asking_transport(shown: &Identity, addrs: &[SocketAddr]) -> Result<QuicTransport, BindError> {
    let bind = |listen: SocketAddr| {
        let mut config = QuicConfig::new(shown.clone(), listen);
        config.alpn = vec![ALPN.into()];
        config.is_reachable = false;
        config.socket_buffer_bytes = SOCKET_BUFFER_BYTES;
        QuicTransport::bind(config, Arc::new(AddressBook::new(1)))
    };
    let any_v4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    if addrs.iter().all(SocketAddr::is_ipv4) {
        return bind(any_v4);
    }
    // A machine without IPv6 may still reach the issuer's other addresses.
    bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))).or_else(|_| bind(any_v4))
}

async fn exchange(
    connection: &Connection,
    request: impl FnOnce(&[u8; 32], &[CertificateDer<'_>]) -> Option<Frame>,
) -> Result<Frame, String> {
    let request = request(&binding(connection)?, &shown_by(connection)).ok_or("nothing was asked for")?;
    let (mut tx, mut rx) = connection.open_bi().await.map_err(|error| error.to_string())?;
    send(&mut tx, &request).await?;
    receive(&mut rx, ANSWER_BYTES_MAX).await
}

fn binding(connection: &Connection) -> Result<[u8; 32], String> {
    let mut binding = [0; 32];
    let exported = connection.export_keying_material(&mut binding, EXPORTER_LABEL, b"");
    exported.map(|()| binding).map_err(|_| "the TLS session exports no keying material".into())
}

/// Sends all that this side says.
async fn send(tx: &mut SendStream, frame: &Frame) -> Result<(), String> {
    tx.write_all(&frame.to_bytes()).await.map_err(|error| error.to_string())?;
    tx.finish().map_err(|error| error.to_string())
}

/// Receives all that the other side says: one frame.
async fn receive(rx: &mut RecvStream, bytes_max: usize) -> Result<Frame, String> {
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
