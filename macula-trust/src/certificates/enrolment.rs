//! The client side of certificate requests, for enrolment with a ticket and for renewal.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;
use macula_proto::{Contact, Domain, Frame, FrameKind, NodeId, seal, wire};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{
    Authority, CertificateDer, ChainChecker, Claims, Identity, Refusal, TransportError, Trust, ask_issuer,
    certificate_name, issuer_name,
};
use prost::Message as _;
use tokio::time::{Instant, sleep};

use super::Refused;
use super::copy_guard::{CopyGuard, Provenance};
use super::files::{Enrolled, MeshFiles};
use crate::authority::holds_key;
use crate::gossip::TrustStore;
use crate::realm_keys::IssuedKeys;
use crate::{MeshError, Ticket};

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a starting node retries its certificate request. The issuer's machine may also be starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Requests a new certificate for `own`, authenticated by its current one. `known` are those of `issuer`'s
/// addresses that do not belong to other members.
pub(super) async fn request_renewal(
    own: &Identity,
    issuer: &Contact,
    known: &[SocketAddr],
    name: &str,
) -> Result<Enrolled, MeshError> {
    request_certificate(own, own, issuer, known, name, Bytes::new(), &mut |_| true).await
}

/// Like [`request_renewal`], for an unknown node at an issuer's address, such as a rebuilt server. Returns `None` unless its
/// certificate shows that it holds the key of a trusted authority.
pub(super) async fn request_from_successor(
    own: &Identity,
    successor: &Contact,
    name: &str,
    store: &TrustStore,
) -> Option<Result<Enrolled, MeshError>> {
    let mut is_issuer = false;
    let mut verify = |chain: &[CertificateDer<'_>]| {
        // Anyone with a compromised key could claim to be an issuer.
        is_issuer = store.compromised_since().is_none()
            && store.certified(chain).is_some_and(|it| it.id == successor.id && holds_key(&it.claims));
        is_issuer
    };
    let answer = request_certificate(own, own, successor, &[], name, Bytes::new(), &mut verify).await;
    is_issuer.then_some(answer)
}

/// Requests a certificate for `own`, authenticating as `presented` (a ticket's key or the node's current
/// identity).
///
/// No request is sent unless `accepts_issuer` accepts the issuer's certificate. This avoids using up a
/// ticket for the wrong mesh.
async fn request_certificate(
    own: &Identity,
    presented: &Identity,
    issuer: &Contact,
    known: &[SocketAddr],
    name: &str,
    payload: Bytes,
    accepts_issuer: &mut (dyn FnMut(&[CertificateDer<'_>]) -> bool + Send),
) -> Result<Enrolled, MeshError> {
    let request = |binding: &[u8; 32], chain: &[CertificateDer<'_>]| {
        if !accepts_issuer(chain) {
            return None;
        }
        let body = wire::CertifyBody {
            issuer: Bytes::copy_from_slice(issuer.id.as_bytes()),
            binding: Bytes::copy_from_slice(binding),
            name: name.into(),
        };
        let signed = Some(seal(own.secret(), Domain::CERTIFY, body.encode_to_vec().into()));
        let frame = Frame::new(FrameKind::CERTIFY, &wire::Certify { signed }, payload);
        Some(frame.expect("a request fits in a frame"))
    };
    let is_ticket = presented.id() != own.id();
    let answer = ask_issuer(presented, issuer.id, &issuer.addrs, request, REQUEST_TIMEOUT).await;
    let answer = answer.map_err(|cause| excuse_relays(cause, issuer, known));
    let answer = answer.map_err(|cause| request_failed(cause, issuer.id, is_ticket))?;
    let answer: wire::Certified = answer.header().map_err(|error| unusable(issuer, &error))?;
    match Refused::from_wire(&answer) {
        Some(refused) => Err(refused.into()),
        None => enrolled(own, &answer).map_err(|cause| unusable(issuer, &cause)),
    }
}

/// Converts the error of a request. A reported refusal may explain why a ticket failed, but never counts as
/// the revocation of a member.
pub(super) fn request_failed(cause: TransportError, issuer: NodeId, is_ticket: bool) -> MeshError {
    let verdict = match &cause {
        TransportError::Refused { refusal, .. } => refused(refusal, is_ticket),
        TransportError::RefusalReported { refusal, .. } if is_ticket => refused(refusal, is_ticket),
        _ => None,
    };
    verdict.map_or_else(|| MeshError::Unreachable { issuer, cause: Box::new(cause) }, MeshError::Refused)
}

/// Replaces the error that a relay causes while it cannot reach the issuer. Such an error is temporary, and
/// says nothing about the issuer.
///
/// A sole address is taken to be the issuer's, because a relay is always listed in addition to the issuer.
fn excuse_relays(error: TransportError, issuer: &Contact, known: &[SocketAddr]) -> TransportError {
    match error {
        TransportError::Refused { addr, refusal: Refusal::Version }
        | TransportError::WrongPeer { addr, .. }
            if issuer.addrs.len() > 1 && !known.contains(&addr) =>
        {
            let cause = "the node there neither issues this certificate nor reaches the issuer".into();
            TransportError::Connection { addr, cause }
        }
        error => error,
    }
}

fn unusable(issuer: &Contact, cause: &impl ToString) -> MeshError {
    MeshError::Answer { issuer: issuer.id, cause: cause.to_string() }
}

/// Maps a handshake refusal to the equivalent certificate refusal, if there is one.
fn refused(refusal: &Refusal, is_ticket: bool) -> Option<Refused> {
    Some(match refusal {
        Refusal::UnknownAuthority if is_ticket => Refused::Unknown,
        Refusal::Expired if is_ticket => Refused::Expired,
        Refusal::Revoked if is_ticket => Refused::Withdrawn,
        Refusal::Revoked => Refused::Revoked,
        Refusal::Version => Refused::Other("the contacted node does not issue certificates".into()),
        _ => return None,
    })
}

/// Verifies that the returned certificate is for the node's key, and was signed by one of the returned
/// authorities.
fn enrolled(own: &Identity, answer: &wire::Certified) -> Result<Enrolled, String> {
    let certificates = |all: &[Bytes]| -> Vec<CertificateDer<'static>> {
        all.iter().map(|der| CertificateDer::from(der.to_vec())).collect()
    };
    let own = Identity::with_chain(own.secret().clone(), certificates(&answer.chain));
    let own = own.map_err(|error| error.to_string())?;
    let authorities = certificates(&answer.authorities);
    let trust = Trust::Authority { roots: authorities.clone(), crls: Vec::new() };
    let checker = ChainChecker::new(&trust).map_err(|error| error.to_string())?;
    checker.check(own.chain()).map_err(|refusal| refusal.to_string())?;
    let authority = match &*answer.authority_key {
        [] => None,
        key => {
            let certificates = answer.authorities.concat();
            Some(Authority::from_pem(&certificates, key).map_err(|error| error.to_string())?)
        }
    };
    let claims = own.chain().first().and_then(Claims::of).unwrap_or_default();
    let realm_keys = IssuedKeys::from_wire(&claims, answer.key_number, &answer.realm_keys);
    Ok(Enrolled { own, authorities, is_closed: answer.is_closed, authority, realm_keys })
}

/// Redeems a ticket and saves the resulting certificate.
pub(super) async fn enrol(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    name: &str,
    guard: &CopyGuard,
) -> Result<Enrolled, MeshError> {
    let presented = Identity::from_secret(ticket.key());
    let known = if files.is_member() { files.known_authorities()? } else { Vec::new() };
    // Identify the mesh by name rather than by key, because its authority may have been rotated since this
    // node last saved it.
    let ours = known.last().map(certificate_name);
    let mut other = None;
    let mut is_ours = |chain: &[CertificateDer<'_>]| {
        let theirs = chain.first().map(issuer_name).unwrap_or_default();
        other = Some(theirs).filter(|theirs| ours.as_ref().is_some_and(|ours| ours != theirs));
        other.is_none()
    };
    let issuer = ticket.resolve_issuer().await;
    let payload = boxed(guard.check(&issuer)).await?.encode();
    let enrolled = request_certificate(own, &presented, &issuer, &[], name, payload, &mut is_ours).await;
    if let (Some(theirs), Some(ours)) = (other, ours) {
        return Err(MeshError::OtherMesh { theirs, ours, directory: files.directory().to_owned() });
    }
    let enrolled = enrolled?;
    let saved = files.clone();
    let id = ticket.id();
    let saving = spawn_blocking(move || saved.enrol(&enrolled, Some(id)).map(|()| enrolled));
    let saved = saving.await.map_err(|error| MeshError::content(files.directory(), &error))?;
    saved.inspect(|enrolled| {
        let mesh = enrolled.authorities.last().map(certificate_name).unwrap_or_default();
        let roles = roles(&enrolled.own);
        tracing::info!(%mesh, %roles, "this node enrolled in a mesh");
    })
}

fn roles(own: &Identity) -> String {
    let claims = own.chain().first().and_then(Claims::of);
    claims.map(|claims| claims.roles.join(", ")).unwrap_or_default()
}

/// Returns whether a retry may succeed. A different node answering at the issuer's only address is a
/// permanent failure.
pub(super) fn is_transient(error: &MeshError) -> bool {
    match error {
        MeshError::Refused(refused) => *refused == Refused::KeyPending,
        MeshError::Unreachable { cause, .. } => {
            matches!(**cause, TransportError::Unreachable { .. } | TransportError::Connection { .. })
        }
        _ => false,
    }
}

/// Obtains a certificate with `ticket` for a node that is not running yet, and saves it in `files`.
///
/// Temporary failures are retried for 30 seconds. If the issuer does not answer at the ticket's addresses,
/// the addresses returned by `fallback_addrs` are tried.
pub async fn enrol_with_retries<F: Future<Output = Vec<SocketAddr>>>(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    name: &str,
    fallback_addrs: impl Fn() -> F,
) -> Result<(), MeshError> {
    enrol_guarded(files, own, ticket, name, &CopyGuard::at_start(Provenance::Original, None), fallback_addrs)
        .await
}

/// Like [`enrol_with_retries`], but fails with [`Refused::SharedKey`] if `guard` finds that the node is a copy.
pub async fn enrol_guarded<F: Future<Output = Vec<SocketAddr>>>(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    name: &str,
    guard: &CopyGuard,
    fallback_addrs: impl Fn() -> F,
) -> Result<(), MeshError> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        match enrol_anywhere(files, own, ticket, name, guard, &fallback_addrs).await {
            Err(error) if is_transient(&error) && Instant::now() < deadline => {
                tracing::warn!(%error, "cannot get a certificate yet; retrying");
                sleep(RETRY_DELAY).await;
            }
            Err(error @ MeshError::Refused(Refused::Superseded)) if files.is_member() => {
                return files.supersede_ticket(ticket.id()).and(Err(error));
            }
            outcome => return outcome.map(drop),
        }
    }
}

/// Enrols through the ticket's addresses, then through the fallback addresses. The issuer's address may have
/// changed, as a Kubernetes pod's does on every restart.
async fn enrol_anywhere<F: Future<Output = Vec<SocketAddr>>>(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    name: &str,
    guard: &CopyGuard,
    fallback_addrs: &impl Fn() -> F,
) -> Result<Enrolled, MeshError> {
    let missed = match enrol(files, own, ticket, name, guard).await {
        Err(error) if may_be_elsewhere(&error) => error,
        outcome => return outcome,
    };
    let addrs = fallback_addrs().await;
    match enrol(files, own, &ticket.with_addrs(addrs), name, guard).await {
        Err(error) if may_be_elsewhere(&error) => Err(missed),
        outcome => outcome,
    }
}

/// Returns whether the issuer did not answer, or a node that issues no certificates answered instead.
const fn may_be_elsewhere(error: &MeshError) -> bool {
    matches!(error, MeshError::Unreachable { .. } | MeshError::Refused(Refused::Other(_)))
}
