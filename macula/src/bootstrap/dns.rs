//! The hosts that the SRV records of a domain name.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::{Resolver, TokioResolver};
use macula_proto::limits::CONTACT_ADDRS_MAX;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::resolver::of_host;
use super::srv::{SrvRecord, in_order};

/// Most targets of a domain that are tried at a time: any of them leads to the mesh.
const TARGETS_MAX: usize = 16;

/// Where a domain without SRV records is tried: at the port that a node takes if nobody chose one.
const PORT: u16 = 4000;

/// A server has so long to answer, and is asked twice.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Time after which an unanswered SRV query no longer delays the look-up of the name as a host.
const SRV_HEAD_START: Duration = Duration::from_secs(3);

/// The address of a target may take so long to look up, without holding up the others.
const HOST_MAX: Duration = Duration::from_secs(5);

/// The addresses that a domain stands for, in the order in which to try them; never none. These servers are asked, or those of the system if
/// there are none.
pub(super) async fn targets(domain: &str, servers: &[SocketAddr]) -> io::Result<Vec<SocketAddr>> {
    let service = service_name(domain);
    let resolver = resolver(servers);
    // Only servers of its own may know the hosts that they name, as those of a Consul cluster.
    let own_servers = resolver.as_ref().ok().filter(|_| !servers.is_empty()).cloned();
    let mut query = pin!(async {
        let records = look_up(&resolver?, &service).await?;
        if records.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("{service} has no SRV records")));
        }
        Ok(records)
    });
    if domain == service {
        return addresses_of_targets(query.await?, own_servers, &service).await;
    }
    // RFC 2782: without records, the name itself may be that of a host. It may also be one if the query fails or is not answered.
    let as_host = addresses(own_servers.as_ref(), domain, PORT);
    let (records, as_host) = match timeout(SRV_HEAD_START, &mut query).await {
        Ok(Ok(records)) => return addresses_of_targets(records, own_servers.clone(), &service).await,
        Ok(Err(error)) => (Err(error), as_host.await),
        Err(_) => match as_host.await {
            Ok(addrs) => return Ok(addrs),
            Err(error) => (query.await, Err(error)),
        },
    };
    match (records, as_host) {
        (Ok(records), _) => addresses_of_targets(records, own_servers.clone(), &service).await,
        (Err(_), Ok(addrs)) => Ok(addrs),
        (Err(srv), Err(host)) => Err(io::Error::new(srv.kind(), format!("{srv}, and as a host: {host}"))),
    }
}

/// Resolves the targets of SRV records, in the order in which to try them.
async fn addresses_of_targets(
    records: Vec<SrvRecord>,
    resolver: Option<TokioResolver>,
    service: &str,
) -> io::Result<Vec<SocketAddr>> {
    let records = in_order(records, &mut rand::rng());
    let mut lookups = JoinSet::new();
    for (place, record) in
        records.into_iter().filter(|record| !record.target.is_empty()).take(TARGETS_MAX).enumerate()
    {
        let resolver = resolver.clone();
        lookups.spawn(async move {
            if !record.addrs.is_empty() {
                return (place, at_port(record.addrs, record.port));
            }
            let found = timeout(HOST_MAX, addresses(resolver.as_ref(), &record.target, record.port)).await;
            (place, found.ok().and_then(Result::ok).unwrap_or_default())
        });
    }
    let mut found = lookups.join_all().await;
    found.sort_by_key(|(place, _)| *place);
    let mut addrs: Vec<SocketAddr> = Vec::new();
    for addr in found.into_iter().flat_map(|(_, addrs)| addrs) {
        if !addrs.contains(&addr) {
            addrs.push(addr);
        }
    }
    if addrs.is_empty() {
        let why = format!("the SRV records of {service} name no host that has an address");
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    Ok(addrs)
}

/// Where the records of a domain are. Whoever runs several meshes names the records themselves.
fn service_name(domain: &str) -> String {
    if domain.starts_with('_') { domain.into() } else { format!("_macula._udp.{domain}") }
}

/// The addresses of a host: those that this resolver finds, or else those that the system does.
async fn addresses(resolver: Option<&TokioResolver>, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(resolver) = resolver {
        // `lookup_ip` waits for both answers, so a timeout around it would discard the one that has arrived.
        let (v6, v4) = tokio::join!(
            addresses_of_type(resolver, host, RecordType::AAAA),
            addresses_of_type(resolver, host, RecordType::A)
        );
        let addrs = at_port(v6.into_iter().chain(v4), port);
        if !addrs.is_empty() {
            return Ok(addrs);
        }
    }
    of_host(host, port).await
}

/// Returns the A or AAAA records of a host, or none if the query fails or is not answered in time.
async fn addresses_of_type(resolver: &TokioResolver, host: &str, kind: RecordType) -> Vec<IpAddr> {
    match timeout(SRV_HEAD_START, resolver.lookup(format!("{host}."), kind)).await {
        Ok(Ok(found)) => found.answers().iter().filter_map(|answer| answer.data.ip_addr()).collect(),
        _ => Vec::new(),
    }
}

fn at_port(addrs: impl IntoIterator<Item = IpAddr>, port: u16) -> Vec<SocketAddr> {
    addrs.into_iter().take(CONTACT_ADDRS_MAX).map(|addr| SocketAddr::new(addr, port)).collect()
}

/// Asks these servers, or those of the system if there are none. It remembers no answers.
fn resolver(servers: &[SocketAddr]) -> io::Result<TokioResolver> {
    let mut builder = match servers {
        [] => TokioResolver::builder_tokio().map_err(io::Error::other)?,
        servers => {
            let config = ResolverConfig::from_name_servers(servers.iter().map(server).collect());
            Resolver::builder_with_config(config, TokioRuntimeProvider::default())
        }
    };
    let options = builder.options_mut();
    options.cache_size = 0;
    options.use_hosts_file = ResolveHosts::Never;
    (options.timeout, options.attempts) = (ANSWER_MAX, 1);
    builder.build().map_err(io::Error::other)
}

/// The SRV records of a name; none if it has none.
async fn look_up(resolver: &TokioResolver, name: &str) -> io::Result<Vec<SrvRecord>> {
    let found = match resolver.srv_lookup(name).await {
        Ok(found) => found,
        Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
        Err(error) => return Err(io::Error::other(format!("the DNS look-up of {name} failed: {error}"))),
    };
    let addrs_of = |host: &Name| -> Vec<IpAddr> {
        let further = found.additionals().iter().filter(|further| further.name == *host);
        further.filter_map(|further| further.data.ip_addr()).collect()
    };
    let records = found.answers().iter().filter_map(|answer| match &answer.data {
        RData::SRV(srv) => Some(SrvRecord {
            priority: srv.priority,
            weight: srv.weight,
            port: srv.port,
            // The system looks up no others.
            target: srv.target.to_ascii().trim_end_matches('.').into(),
            addrs: addrs_of(&srv.target),
        }),
        _ => None,
    });
    Ok(records.collect())
}

fn server(addr: &SocketAddr) -> NameServerConfig {
    let to_port = |mut connection: ConnectionConfig| {
        connection.port = addr.port();
        connection
    };
    let connections = vec![to_port(ConnectionConfig::udp()), to_port(ConnectionConfig::tcp())];
    NameServerConfig::new(addr.ip(), true, connections)
}

#[cfg(test)]
#[path = "dns_test.rs"]
mod tests;
