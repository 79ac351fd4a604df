//! Handlers for the mesh's authority, certificates and tickets.

use std::time::Duration;

use macula::mesh::{Invitation, Invite, Refused, UnixMillis};
use macula::{Error, Node, Realm};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::answer::{Document, json};
use crate::api;
use crate::failure::Failure;
use crate::fields::{now_ms, texts};
use crate::input::{Body, Query, Which};
use crate::request::Request;

/// Returns the admission settings and the node's certificate. Leaves `outdated` empty, because computing it
/// verifies every member's certificate.
pub(crate) fn access(node: &Node) -> api::Access {
    let mesh = node.operator().mesh();
    let certificate = mesh.certificate().map(|certificate| api::Certificate {
        issuer: certificate.issuer,
        realms: certificate.realms.as_deref().map(texts),
        roles: certificate.roles,
        until: certificate.until,
        expires_ms: certificate.expires.0,
    });
    let info = mesh.info();
    let is_waiting = matches!(node.operator().join_failure(), Some(macula::error::JoinError::Unenrolled(_)));
    api::Access {
        closed: info.as_ref().map_or(is_waiting, |info| info.is_closed),
        holds_key: info.as_ref().is_some_and(|info| info.holds_key),
        key_locked: info.as_ref().is_some_and(|info| info.is_locked),
        holders: info.as_ref().map(|info| texts(&info.holders)).unwrap_or_default(),
        without_certificate: info.as_ref().map(|info| texts(&info.strangers)).unwrap_or_default(),
        revoked: texts(&mesh.revoked()),
        outdated: Vec::new(),
        former_believed: info.as_ref().is_some_and(|info| info.believes_former),
        fingerprint: info.as_ref().map(|info| info.fingerprint.clone()),
        name: info.map(|info| info.name),
        certificate,
    }
}

pub(crate) async fn show(request: Request) -> Document<api::Access> {
    json(api::Access { outdated: texts(&request.node.operator().mesh().outdated()), ..access(&request.node) })
}

pub(crate) async fn create(
    request: Request,
    Body(api::CreateMesh { name, realms }): Body<api::CreateMesh>,
) -> Document<api::Access> {
    request.node.operator().mesh().create(&name, read_realms(&realms)?).await?;
    show(request).await
}

pub(crate) async fn join(
    request: Request,
    Body(api::TicketText { ticket }): Body<api::TicketText>,
) -> Document<api::Access> {
    request.node.operator().mesh().join(&ticket).await?;
    show(request).await
}

pub(crate) async fn close(
    request: Request,
    Body(api::CloseMesh { force }): Body<api::CloseMesh>,
) -> Document<api::Access> {
    request.node.operator().mesh().close(force).await?;
    show(request).await
}

pub(crate) async fn open(request: Request) -> Document<api::Access> {
    request.node.operator().mesh().open().await?;
    show(request).await
}

pub(crate) async fn renew(request: Request) -> Document<api::Access> {
    request.node.operator().mesh().renew().await?;
    show(request).await
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Rotation {
    /// Whether the old key may be compromised. If set, nothing newly signed with it is accepted.
    #[serde(default)]
    at_once: bool,
}

pub(crate) async fn rotate(
    request: Request,
    Query(Rotation { at_once }): Query<Rotation>,
) -> Document<api::Access> {
    let mesh = request.node.operator().mesh();
    let rotated = if at_once { mesh.rotate_at_once() } else { mesh.rotate() };
    rotated.await?;
    show(request).await
}

pub(crate) async fn rekey(request: Request) -> Document<api::Access> {
    request.node.operator().mesh().replace_realm_keys().await?;
    show(request).await
}

pub(crate) async fn retire(request: Request) -> Document<api::Access> {
    request.node.operator().mesh().retire_former().await?;
    show(request).await
}

pub(crate) async fn revoke(
    request: Request,
    Body(api::Revoke { node, undo }): Body<api::Revoke>,
) -> Document<api::Revoked> {
    let id = node.parse().map_err(Failure::invalid)?;
    let mesh = request.node.operator().mesh();
    let outcome = if undo { mesh.readmit(id).await.map(|()| false) } else { mesh.revoke(id).await };
    // A revocation that could not be saved is in force too.
    request.shared.http_server.streams.recheck();
    json(api::Revoked { node, revoked: !undo, holds_key: outcome? })
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct Export {
    /// Whether to include the authority's private key.
    #[serde(default)]
    key: bool,
}

pub(crate) async fn export(
    request: Request,
    Query(Export { key }): Query<Export>,
) -> Document<api::AuthorityText> {
    json(api::AuthorityText { pem: request.node.operator().mesh().export(key).await? })
}

pub(crate) async fn import(
    request: Request,
    Body(api::AuthorityText { pem }): Body<api::AuthorityText>,
) -> Document<api::Access> {
    request.node.operator().mesh().import(&pem).await?;
    show(request).await
}

pub(crate) async fn protect(
    request: Request,
    Body(api::Passphrase { passphrase }): Body<api::Passphrase>,
) -> Document<api::Access> {
    request.node.operator().mesh().protect(passphrase.as_deref()).await?;
    show(request).await
}

pub(crate) async fn unlock(
    request: Request,
    Body(api::Passphrase { passphrase }): Body<api::Passphrase>,
) -> Document<api::Access> {
    request.node.operator().mesh().unlock(&passphrase.unwrap_or_default()).await?;
    show(request).await
}

pub(crate) async fn invite(request: Request, Body(params): Body<api::Invite>) -> Document<api::IssuedTicket> {
    let mut invite = Invite::new().count(params.count.unwrap_or(1));
    invite = read_realms(&params.realms)?.into_iter().fold(invite, Invite::realm);
    invite = params.roles.iter().fold(invite, |invite, role| invite.role(role));
    if let Some(millis) = params.expires_ms {
        invite = invite.expires(Duration::from_millis(millis));
    }
    if params.authority {
        invite = invite.authority();
    }
    issue(&request, invite).await
}

pub(crate) async fn issue(request: &Request, invite: Invite) -> Document<api::IssuedTicket> {
    let ticket = request.node.operator().mesh().invite(invite).await?;
    let id = ticket.id().to_string();
    let addrs = texts(&ticket.issuer().addrs);
    let own = texts(&request.node.operator().contact().addrs);
    let relay_addrs = addrs.iter().filter(|addr| !own.contains(addr)).cloned().collect();
    let new = api::NewTicket { ticket: ticket.to_string(), id, addrs };
    json(api::IssuedTicket {
        new,
        relay_addrs,
        hosts: ticket.hosts().to_vec(),
        private: !ticket.has_public_addr(),
    })
}

pub(crate) async fn tickets(request: Request) -> Document<Vec<api::Ticket>> {
    let tickets = request.node.operator().mesh().invitations();
    json(tickets.iter().map(to_api).collect())
}

pub(crate) async fn withdraw(
    request: Request,
    Which(api::TicketText { ticket }): Which<api::TicketText>,
) -> Document<api::Ticket> {
    json(to_api(&request.node.operator().mesh().withdraw(&ticket).await?))
}

fn to_api(invitation: &Invitation) -> api::Ticket {
    let state = match invitation.end(UnixMillis(now_ms())) {
        None => "good",
        Some(Refused::Used) => "used",
        Some(Refused::Withdrawn) => "withdrawn",
        Some(_) => "expired",
    };
    let used = invitation.used.iter().map(|used| api::TicketUse {
        id: used.node.to_string(),
        name: used.name.clone(),
        at_ms: used.at.0,
    });
    api::Ticket {
        id: invitation.id.to_string(),
        state: state.to_owned(),
        count: invitation.uses_max,
        used: used.collect(),
        realms: invitation.claims.realms.as_deref().map(texts).unwrap_or_default(),
        roles: invitation.claims.roles.clone(),
        expires_ms: invitation.expires.0,
    }
}

fn read_realms(names: &[String]) -> Result<Vec<Realm>, Failure> {
    names.iter().map(|name| name.parse().map_err(|error| Error::Realm(error).into())).collect()
}
