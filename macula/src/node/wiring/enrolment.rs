//! The steps by which a starting node enters a closed mesh.

use std::net::SocketAddr;
use std::sync::Arc;

use macula_config::data_dir::restore_record;
use macula_config::{Origin, credentials};
use macula_discovery::{Resolver, Seed};
use macula_proto::Contact;
use macula_proto::erase::boxed;
use macula_transport::{AddressBook, BindError, Claims, Identity, QuicConfig, QuicTransport, Transport as _};
use macula_trust::gossip::TrustStore;
use macula_trust::{
    CopyGuard, CredentialFiles, MeshError, MeshFiles, Provenance, Refused, Ticket, enrol_guarded,
};
use tokio_util::sync::CancellationToken;

use super::durable::is_chosen_name;
use super::first_seeds;
use crate::StartError;
use crate::config::{Config, ConfigError};
use crate::data_dir::DataDir;
use crate::layers::{LayerError, RejectAll};

/// Capacity of the address book for contacting an issuer or its relay.
const BOOK_NODES_MAX: usize = 16;

/// Fails if the node is set up for a closed mesh, which a custom `layer` cannot enforce.
pub(crate) fn check_open(
    config: &Config,
    data: Option<&DataDir>,
    layer: &'static str,
) -> Result<(), LayerError> {
    let settings = [
        ("`bootstrap.ticket`", config.bootstrap.ticket.is_some()),
        ("`quic.cert_file`", config.quic.cert_file.is_some()),
        ("`quic.ca_file`", config.quic.ca_file.is_some()),
        ("`quic.crl_file`", config.quic.crl_file.is_some()),
        ("the mesh in the data directory", data.is_some_and(|data| MeshFiles::of(data.path()).is_member())),
    ];
    match settings.into_iter().find(|(_, is_set)| *is_set) {
        Some((setting, _)) => Err(LayerError::Certificates { layer, setting: setting.into() }),
        None => Ok(()),
    }
}

/// Enrols the node before it starts, if it is configured with a ticket that it has not used yet.
pub(crate) async fn enter(config: &Config, data: Option<&DataDir>) -> Result<(), StartError> {
    let ticket = config.bootstrap.ticket.as_ref();
    let Some(data) = data else {
        return if ticket.is_some() { Err(MeshError::NoDirectory.into()) } else { Ok(()) };
    };
    if ticket.is_some() {
        warn_if_ticket_is_exposed(config);
    }
    let files = MeshFiles::of(data.path());
    files.repair();
    let credentials = credentials::files(config, None);
    if let Some(key) = credentials.configured() {
        let directory = files.directory().to_owned();
        let is_conflict = ticket.is_some() || files.is_member();
        return if is_conflict { Err(MeshError::Configured { key, directory }.into()) } else { Ok(()) };
    }
    let is_new = |ticket: &&Ticket| {
        !files.is_member() || !(files.is_ticket_spent(ticket.id()) || config.node.isolated)
    };
    let Some(ticket) = ticket.filter(is_new) else { return Ok(()) };
    if is_deferred(config, Some(data)) {
        return Ok(());
    }
    let own = credentials::identity(&credentials, Some(data))?;
    // With a shared configuration, the issuer sees its own ticket.
    if files.is_member() && ticket.issuer().id == own.id() {
        return Ok(());
    }
    // The ticket may be meant to replace a certificate that cannot be loaded.
    let probe =
        files.is_member().then(|| bind_probe(config, &credentials::files(config, Some(data))).ok()).flatten();
    let guard = CopyGuard::at_start(provenance(config, data), probe.clone());
    let stop = CancellationToken::new();
    let serve = async {
        if let Some(probe) = &probe {
            probe.serve(RejectAll, stop.clone()).await;
        }
    };
    let enrol = async {
        let _stop = stop.clone().drop_guard();
        enrol_guarded(&files, &own, ticket, &config.enrolment_name(), &guard, || seed_addrs(config)).await
    };
    let ((), outcome) = tokio::join!(boxed(serve), enrol);
    match outcome {
        // With the existing certificate, a copy would take the place of an original that is offline.
        Err(error @ MeshError::Refused(Refused::SharedKey)) => Err(error.into()),
        // The existing certificate may still be valid.
        Err(error) if files.is_member() => {
            tracing::warn!(%error, "could not use the ticket; starting with the existing certificate");
            Ok(())
        }
        outcome => Ok(outcome.map(|()| first_seeds::save(&files, ticket))?),
    }
}

fn warn_if_ticket_is_exposed(config: &Config) {
    if let Ok(Origin::File { path, .. }) = config.entry("bootstrap.ticket").map(|entry| entry.origin)
        && crate::sys::is_world_readable(&path)
    {
        tracing::warn!(
            path = %path.display(),
            "all users can read the ticket in this file; give the file the node's group and the mode 640"
        );
    }
}

/// Returns whether the node runs without the certificate for which it has a ticket. It must then admit no other node.
pub(crate) fn is_deferred(config: &Config, data: Option<&DataDir>) -> bool {
    config.bootstrap.enrol_in_background
        && config.bootstrap.ticket.is_some()
        && data.is_some_and(|data| !MeshFiles::of(data.path()).is_member())
}

/// Returns the evidence that this node is a copy of another. Blocks on disk I/O.
pub(crate) fn provenance(config: &Config, data: &DataDir) -> Provenance {
    let is_renamed = data.last_name().is_some_and(|last| is_chosen_name(&last) && last != config.node.name);
    let of_config =
        if is_renamed || config.node.isolated { Provenance::Uncertain } else { Provenance::Original };
    of_config.max(restore_record::provenance(data))
}

/// Opens a transport with the node's certificate, which a member refuses while another process has the same key.
fn bind_probe(config: &Config, credentials: &CredentialFiles) -> Result<QuicTransport, StartError> {
    let own = credentials.identity(None)?;
    let trust = credentials.trust(&own).map_err(BindError::Trust)?;
    let realms = own.chain().first().and_then(Claims::of).and_then(|claims| claims.realms);
    let mut quic = QuicConfig::new(own, SocketAddr::new(config.node.address.ip(), 0));
    quic.realms = realms.unwrap_or_else(|| config.node.realms.clone());
    quic.alpn.clone_from(&config.quic.alpn);
    quic.trust = trust;
    quic.tunnel_connector.take_if(|_| !config.tunnel.enabled);
    quic.is_reachable = false;
    Ok(QuicTransport::bind(quic, Arc::new(AddressBook::new(BOOK_NODES_MAX)))?)
}

async fn seed_addrs(config: &Config) -> Vec<SocketAddr> {
    let resolver = Resolver::new(&config.bootstrap.dns_servers);
    let mut addrs = Vec::new();
    for seed in &config.bootstrap.seeds {
        addrs.extend(resolver.addresses(seed).await.unwrap_or_default());
    }
    addrs
}

/// Returns the host names and addresses in `ticket` that the node `local` can join through.
///
/// An issuer at another site may have the same private address as this node. With that address as a seed, the
/// node would consider itself the first of its mesh whenever the other seeds are unreachable.
pub(crate) fn ticket_seeds(ticket: &Ticket, local: &Contact) -> Vec<Seed> {
    let issuer = ticket.issuer();
    let is_usable = |addr: &SocketAddr| issuer.id == local.id || !local.addrs.contains(addr);
    let addrs = issuer.addrs.iter().copied().filter(is_usable).map(|addr| addr.to_string());
    ticket.hosts().iter().cloned().chain(addrs).filter_map(|seed| seed.parse().ok()).collect()
}

/// Puts the node in the realms that its certificate lists, if it lists any.
pub(crate) fn enter_realms(config: &mut Config, own: &Identity) -> Result<(), ConfigError> {
    let claims = own.chain().first().and_then(Claims::of);
    claims.and_then(|claims| claims.realms).map_or(Ok(()), |realms| config.enter_realms(&realms))
}

/// Logs a warning if the mesh is open and the node is reachable from other machines.
pub(crate) fn warn_if_open(store: &TrustStore, listen: SocketAddr, can_close: bool) {
    if store.is_closed() || listen.ip().is_loopback() {
        return;
    }
    let closed_by =
        if store.authorities().is_empty() { "macula_ctl mesh create NAME" } else { "macula_ctl mesh close" };
    let closed_by = can_close.then_some(closed_by);
    tracing::warn!(
        %listen, closed_by,
        "this mesh is open: any node that reaches this one may join it, and read and change all of its data"
    );
}
