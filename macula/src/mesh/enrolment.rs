//! The client side of certificate requests, for enrolment with a ticket and for renewal.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Contact, Domain, Frame, FrameKind, seal, wire};
use macula_transport::{
    Authority, CertificateDer, ChainChecker, Claims, Identity, Refusal, TransportError, Trust, ask_issuer,
    issuer_name,
};
use prost::Message as _;
use tokio::time::{Instant, sleep};

use super::files::{Enrolled, MeshFiles};
use super::notices::Notices;
use super::{MeshError, Refused, Ticket, name_of};
use crate::StartError;
use crate::bootstrap::Resolver;
use crate::config::{Config, ConfigError};
use crate::credentials::CredentialFiles;
use crate::data_dir::DataDir;
use crate::realm_keys::HandedKeys;

/// Timeout for one request.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long a starting node retries the issuer, whose machine may also be starting.
const START_PATIENCE: Duration = Duration::from_secs(30);

/// Delay between attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Requests a certificate for `own` from `issuer`. `presented` authenticates the request, and is either a
/// ticket's key or the node's current identity.
pub(super) async fn ask(
    own: &Identity,
    shown: &Identity,
    issuer: &Contact,
    name: &str,
) -> Result<Enrolled, MeshError> {
    ask_if(own, shown, issuer, name, |_| true).await
}

/// Like [`request_certificate`], but sends no request unless `accepts_mesh` accepts the name of the issuer's
/// mesh, so that a ticket is not used up.
async fn ask_if(
    own: &Identity,
    shown: &Identity,
    issuer: &Contact,
    name: &str,
    is_meant: impl FnOnce(String) -> bool,
) -> Result<Enrolled, MeshError> {
    let request = |binding: &[u8; 32], chain: &[CertificateDer<'_>]| {
        if !is_meant(chain.first().map(issuer_name).unwrap_or_default()) {
            return None;
        }
        let body = wire::CertifyBody {
            issuer: Bytes::copy_from_slice(issuer.id.as_bytes()),
            binding: Bytes::copy_from_slice(binding),
            name: name.into(),
        };
        let signed = Some(seal(own.secret(), Domain::CERTIFY, body.encode_to_vec().into()));
        let frame = Frame::new(FrameKind::CERTIFY, &wire::Certify { signed }, Bytes::new());
        Some(frame.expect("a request fits in a frame"))
    };
    let is_ticket = shown.id() != own.id();
    let answer = ask_issuer(shown, issuer.id, &issuer.addrs, request, PATIENCE).await;
    let answer = answer.map_err(|cause| match &cause {
        TransportError::Refused { refusal, .. } => match refused(refusal, is_ticket) {
            Some(refused) => refused.into(),
            None => MeshError::Unreachable { issuer: issuer.id, cause: Box::new(cause) },
        },
        _ => MeshError::Unreachable { issuer: issuer.id, cause: Box::new(cause) },
    })?;
    let answer: wire::Certified = answer.header().map_err(|error| unusable(issuer, &error))?;
    match Refused::from_wire(&answer) {
        Some(refused) => Err(refused.into()),
        None => enrolled(own, &answer).map_err(|cause| unusable(issuer, &cause)),
    }
}

fn unusable(issuer: &Contact, cause: &impl ToString) -> MeshError {
    MeshError::Answer { issuer: issuer.id, cause: cause.to_string() }
}

/// Translates the issuer's handshake refusal into its meaning for a certificate request.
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
    let realm_keys = HandedKeys::from_wire(&claims, answer.key_number, &answer.realm_keys);
    Ok(Enrolled { own, authorities, is_closed: answer.is_closed, authority, realm_keys })
}

/// Redeems a ticket and saves the resulting certificate.
pub(super) async fn enrol(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    name: &str,
) -> Result<Enrolled, MeshError> {
    let shown = Identity::from_secret(ticket.key());
    let known = if files.is_member() { files.known_authorities()? } else { Vec::new() };
    // Compare by name, because the authorities that this node knows may have been rotated since.
    let ours = known.last().map(name_of);
    let mut other = None;
    let is_ours = |theirs: String| {
        other = Some(theirs).filter(|theirs| ours.as_ref().is_some_and(|ours| ours != theirs));
        other.is_none()
    };
    let enrolled = ask_if(own, &shown, ticket.issuer(), name, is_ours).await;
    if let (Some(theirs), Some(ours)) = (other, ours) {
        return Err(MeshError::OtherMesh { theirs, ours, directory: files.directory().to_owned() });
    }
    let enrolled = enrolled?;
    let saved = files.clone();
    let id = ticket.id();
    let saving = tokio::task::spawn_blocking(move || saved.enrol(&enrolled, Some(id)).map(|()| enrolled));
    let saved = saving.await.map_err(|error| MeshError::content(files.directory(), &error))?;
    saved.inspect(|enrolled| {
        let mesh = enrolled.authorities.last().map(name_of).unwrap_or_default();
        let roles = roles(&enrolled.own);
        tracing::info!(%mesh, %roles, "this node enrolled in a mesh");
    })
}

fn roles(own: &Identity) -> String {
    let claims = own.chain().first().and_then(Claims::of);
    claims.map(|claims| claims.roles.join(", ")).unwrap_or_default()
}

/// Gets a node its certificate before it starts, if it was given a ticket that it has not used yet.
pub(crate) async fn enter(config: &Config, data: Option<&DataDir>) -> Result<(), StartError> {
    let ticket = config.bootstrap.ticket.as_ref();
    let Some(data) = data else {
        return if ticket.is_some() { Err(MeshError::NoDirectory.into()) } else { Ok(()) };
    };
    let files = MeshFiles::of(data.path());
    let credentials = CredentialFiles::of(config);
    if let Some(key) = credentials.configured() {
        let directory = files.directory().to_owned();
        let is_both = ticket.is_some() || files.is_member();
        return if is_both { Err(MeshError::Configured { key, directory }.into()) } else { Ok(()) };
    }
    let is_new = |ticket: &&Ticket| !files.is_member() || files.used_ticket() != Some(ticket.id());
    let Some(ticket) = ticket.filter(is_new) else { return Ok(()) };
    let own = credentials.identity(Some(data))?;
    // Nodes that share a configuration all have the ticket that one of them made.
    if files.is_member() && ticket.issuer().id == own.id() {
        return Ok(());
    }
    match enrol_patiently(&files, &own, ticket, config).await {
        // The certificate that it has may still be good.
        Err(error) if files.is_member() => {
            tracing::warn!(%error, "could not use the ticket; starting with the certificate that is there");
        }
        enrolled => drop(enrolled?),
    }
    Ok(())
}

/// Has a node be in the realms that its certificate names, if it names any.
pub(crate) fn enter_realms(config: &mut Config, own: &Identity) -> Result<(), ConfigError> {
    let claims = own.chain().first().and_then(Claims::of);
    claims.and_then(|claims| claims.realms).map_or(Ok(()), |realms| config.enter_realms(&realms))
}

/// Says once what it means that a mesh is open, at a node that others can reach.
pub(crate) fn note_if_open(notices: &Notices, listen: SocketAddr) {
    if notices.is_closed() || listen.ip().is_loopback() {
        return;
    }
    let closed_by = if notices.authorities().is_empty() {
        "macula_ctl mesh create NAME"
    } else {
        "macula_ctl mesh close"
    };
    tracing::warn!(
        %listen, closed_by,
        "this mesh is open: any node that reaches this one may join it, and read and change all that is in it"
    );
}

/// Returns whether a retry may succeed. A different node answering at the issuer's address is a permanent
/// failure.
fn may_pass(error: &MeshError) -> bool {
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
/// those from `fallback_addrs` are tried.
async fn enrol_patiently(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    config: &Config,
) -> Result<Enrolled, MeshError> {
    let deadline = Instant::now() + START_PATIENCE;
    loop {
        match enrol_anywhere(files, own, ticket, config).await {
            Err(error) if may_pass(&error) && Instant::now() < deadline => {
                tracing::warn!(%error, "cannot get a certificate yet; retrying");
                sleep(PAUSE).await;
            }
            outcome => return outcome,
        }
    }
}

/// Tries the ticket's addresses, then the fallback addresses. The issuer may have moved, as a pod does on
/// every restart.
async fn enrol_anywhere(
    files: &MeshFiles,
    own: &Identity,
    ticket: &Ticket,
    config: &Config,
) -> Result<Enrolled, MeshError> {
    let name = &config.node.name;
    let missed = match enrol(files, own, ticket, name).await {
        Err(error) if may_be_elsewhere(&error) => error,
        outcome => return outcome,
    };
    let resolver = Resolver::new(&config.bootstrap.dns_servers);
    let mut addrs = Vec::new();
    for seed in &config.bootstrap.seeds {
        addrs.extend(resolver.addresses(seed).await.unwrap_or_default());
    }
    match enrol(files, own, &ticket.with_addrs(addrs), name).await {
        Err(error) if may_be_elsewhere(&error) => Err(missed),
        outcome => outcome,
    }
}

/// Returns whether the issuer did not answer, or a node that issues no certificates answered instead.
const fn may_be_elsewhere(error: &MeshError) -> bool {
    matches!(error, MeshError::Unreachable { .. } | MeshError::Refused(Refused::Other(_)))
}
