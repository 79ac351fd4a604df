//! Relays certificate requests to an issuer that the applicant cannot reach.
//!
//! ```text
//!   applicant                         member                              issuer
//!      │── TLS, PATH_INTRODUCE ─────────▶│── PATH_INTRODUCE (chain) ────────▶│ would it answer this key?
//!      │◀────────────────── PATH_ANSWER ─│◀───────────────────── PATH_ANSWER ─│
//!      │┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄ the usual request, relayed ┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄┄▶│
//! ```
//!
//! The applicant is not a member, so it becomes a *guest* of the relay: for a few seconds and at a low rate,
//! it can exchange packets with that issuer only.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Frame, FrameKind, IdPrefix, NodeId, wire};
use quinn::Connection;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::{sleep, timeout};

use super::PathKind;
use super::link_state::{hop_to, token_of};
use super::request::{self, Answer, ask};
use crate::quic::accept::SourceSlot;
use crate::quic::addresses::canonical;
use crate::quic::attempt::Attempt;
use crate::quic::certificate::peer_chain;
use crate::quic::certify;
use crate::quic::dial::{DialTarget, identify};
use crate::quic::transport::Inner;
use crate::tasks::TaskSet;
use crate::{CloseReason, Refusal, TransportError};

/// The ALPN protocol (RFC 7301) for introductions.
pub(crate) const ALPN: &str = "macula-introduce/1";

/// Maximum size of a request or an answer, in bytes.
const FRAME_BYTES_MAX: usize = 1_024;

/// Maximum number of certificates in an applicant's chain.
const CHAIN_MAX: usize = 4;

/// Time after which a guest is disconnected.
const GUEST_TIME_MAX: Duration = Duration::from_secs(15);

/// Time that an introducer has to carry the handshake before it is dropped in favour of another.
const INTRODUCER_HEAD_START: Duration = Duration::from_secs(2);

/// The connection to a member that was asked for an introduction, its address, and its answer.
type Introduction = (Connection, SocketAddr, Result<(), Refusal>);

impl Inner {
    /// Handles an applicant's introduction request.
    pub(crate) async fn introduce(
        self: &Arc<Self>,
        connection: Connection,
        remote: SocketAddr,
        slot: Option<SourceSlot>,
    ) -> Result<(), String> {
        let (mut tx, mut rx) = connection.accept_bi().await.map_err(|error| error.to_string())?;
        let request = certify::receive(&mut rx, FRAME_BYTES_MAX).await?;
        let request: wire::PathIntroduce = request.header().map_err(|error| error.to_string())?;
        let issuer = NodeId::try_from(&request.issuer[..]).map_err(|error| error.to_string())?;
        let token = token_of(&connection).ok_or("cannot export keying material from the TLS session")?;
        let hop = hop_to(remote, &connection);
        if PathKind::of(hop.addr) == PathKind::Relayed {
            return Err("an introduction cannot be relayed".into());
        }
        let result = self.ask_issuer_about(issuer, &peer_chain(&connection)).await;
        let answer = Answer { observed: self.paths.next_hop(hop.addr), result };
        let frame = answer.to_frame().ok_or("the answer is too large")?;
        if let Err(refusal) = answer.result {
            certify::send(&mut tx, &frame).await?;
            let _ = tx.stopped().await;
            return Err(refusal.to_string());
        }
        // A node that renews its certificate is also connected under its own id, so a guest gets an alias.
        self.paths.socket.table.lock().add_leg(token, IdPrefix(token.0), hop, Some(issuer.into()));
        let inner = self.clone();
        let host = async move {
            let stay = async {
                let _ = certify::send(&mut tx, &frame).await;
                connection.closed().await
            };
            inner.stopping.run_until_cancelled(timeout(GUEST_TIME_MAX, stay)).await;
            inner.paths.socket.table.lock().remove_leg(token);
            connection.close(CloseReason::Shutdown.code().into(), b"");
            drop(slot);
        };
        self.tasks.spawn_on(boxed(host), &self.runtime);
        Ok(())
    }

    async fn ask_issuer_about(
        self: &Arc<Self>,
        issuer: NodeId,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), Refusal> {
        let unreachable = || Refusal::Policy("this node cannot reach the issuer".into());
        let current = self.pool.lock().current(&issuer);
        let is_member = self.paths.members.lock().resolve(issuer.into()) == Some(issuer);
        if current.is_none() && is_member {
            // Dial in the background and let the applicant retry. An untrusted host must not be able to make
            // this node wait for a dial.
            self.connect_in_background(DialTarget::OnBehalf(issuer), issuer);
        }
        let link = current.filter(|link| link.path.leg().is_some()).ok_or_else(unreachable)?;
        let request = wire::PathIntroduce {
            issuer: Bytes::copy_from_slice(issuer.as_bytes()),
            chain: chain.iter().take(CHAIN_MAX).map(|der| Bytes::copy_from_slice(der)).collect(),
        };
        ask(&link, FrameKind::PATH_INTRODUCE, &request).await.ok_or_else(unreachable)?.result
    }

    /// Reports to a relay whether this node would accept an applicant's request.
    pub(super) fn on_introduce(&self, request: &Frame) -> Result<(), Refusal> {
        let request: wire::PathIntroduce =
            request.header().map_err(|error| Refusal::Policy(error.to_string()))?;
        let chain: Vec<_> =
            request.chain.iter().take(CHAIN_MAX).map(|der| CertificateDer::from(&der[..])).collect();
        self.credentials.applicant(&chain, UnixTime::now()).map(drop)
    }

    /// Connects to `issuer` through any member at `addrs` that introduces this node. Returns `None` if none
    /// does.
    ///
    /// Introducers are not authenticated, so none of them can end the search. Their refusals and failures are
    /// stored in `setback`, for the caller to report if nothing else succeeds.
    pub(crate) async fn connect_by_introduction(
        self: &Arc<Self>,
        issuer: NodeId,
        addrs: &[SocketAddr],
        setback: &mut Option<TransportError>,
    ) -> Option<(Connection, SocketAddr)> {
        let mut requests = TaskSet::default();
        for addr in addrs {
            requests.spawn(boxed(self.clone().request_introduction(issuer, *addr)));
        }
        let mut next = next_introducer(&mut requests, setback).await;
        while let Some((relay, addr)) = next {
            let token = token_of(&relay)?;
            let alias = IdPrefix(token.0);
            let hop = canonical(relay.remote_address()).into();
            let at = {
                let mut table = self.paths.socket.table.lock();
                table.add_leg(token, alias, hop, None);
                table.set_candidates(issuer.into(), vec![alias], false, self.config.clock.now())?
            };
            let successor = async {
                sleep(INTRODUCER_HEAD_START).await;
                next_introducer(&mut requests, setback).await
            };
            next = tokio::select! {
                handshaken = Attempt::new(self, Some(issuer)).at(at) => match handshaken {
                    Ok((connection, _)) => {
                        // The relay forwards only while the connection to it is open.
                        let relayed = connection.clone();
                        let hold = async move {
                            let _ = timeout(GUEST_TIME_MAX, relayed.closed()).await;
                            drop(relay);
                        };
                        self.runtime.spawn(boxed(hold));
                        return Some((connection, addr));
                    }
                    Err(error) => {
                        setback.get_or_insert(error);
                        next_introducer(&mut requests, setback).await
                    }
                },
                Some(introducer) = successor => Some(introducer),
            };
            self.paths.socket.table.lock().remove_leg(token);
        }
        None
    }

    async fn request_introduction(self: Arc<Self>, issuer: NodeId, addr: SocketAddr) -> Option<Introduction> {
        let (relay, _) = Attempt::new(&self, None).with_alpn(ALPN).any_path(vec![addr], None).await.ok()?;
        if identify(&relay).ok()? == issuer {
            return None;
        }
        let request =
            wire::PathIntroduce { issuer: Bytes::copy_from_slice(issuer.as_bytes()), chain: Vec::new() };
        let (mut tx, mut rx) = relay.open_bi().await.ok()?;
        certify::send(&mut tx, &request::frame(FrameKind::PATH_INTRODUCE, &request)?).await.ok()?;
        let answer = Answer::from_frame(&certify::receive(&mut rx, FRAME_BYTES_MAX).await.ok()?)?;
        Some((relay, addr, answer.result))
    }
}

/// Waits for the next member that agrees to introduce this node, and stores reported refusals in `setback`.
/// Cancel-safe.
async fn next_introducer(
    requests: &mut TaskSet<Option<Introduction>>,
    setback: &mut Option<TransportError>,
) -> Option<(Connection, SocketAddr)> {
    while let Some(finished) = requests.join_next().await {
        let Ok(Some((relay, addr, result))) = finished else { continue };
        match result {
            Ok(()) => return Some((relay, addr)),
            Err(refusal) if refusal.is_of_certificate() => {
                *setback = Some(TransportError::RefusalReported { addr, refusal });
            }
            Err(refusal) => tracing::debug!(%addr, %refusal, "a member did not introduce this node"),
        }
    }
    None
}
