//! Resolution of a domain to node addresses through its SRV records.

#[cfg(any(test, feature = "testing"))]
pub(crate) mod mock;
mod srv;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::{Resolver, TokioResolver};
use macula_proto::erase::boxed;
use macula_proto::limits::CONTACT_ADDRS_MAX;
use macula_transport::remember_host_name;
use macula_transport::tasks::TaskSet;
use tokio::time::timeout;

use self::srv::{SrvRecord, order_records};
use crate::resolver::resolve_host;

/// Maximum number of SRV targets used per lookup. Reaching any one of them is enough to join.
const TARGETS_MAX: usize = 16;

/// The default node port, used for a domain that has no SRV records.
const DEFAULT_PORT: u16 = 4000;

/// Timeout of one DNS query. An unanswered query is retried once.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Time to wait for the SRV query before also resolving the domain as a host.
const SRV_HEAD_START: Duration = Duration::from_secs(3);

/// Timeout for resolving one SRV target, so that a slow target cannot block the rest.
const TARGET_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns at least one address for `domain`, in the order in which to try them.
///
/// Queries `servers`, or the system's DNS servers if `servers` is empty.
pub(crate) async fn targets(domain: &str, servers: &[SocketAddr]) -> io::Result<Vec<SocketAddr>> {
    let service = service_name(domain);
    let resolver = resolver(servers);
    // Explicitly configured servers, such as Consul's, may be the only ones that can resolve the targets.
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
    // RFC 2782 falls back to the address records of the name if it has no SRV records. Do the same if the SRV
    // query fails or times out.
    let as_host = addresses(own_servers.as_ref(), domain, DEFAULT_PORT);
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
        (Err(srv), Err(host)) => Err(io::Error::new(
            srv.kind(),
            format!("SRV lookup failed: {srv}; A/AAAA fallback failed: {host}"),
        )),
    }
}

/// Resolves the targets of SRV records, in the order in which to try them.
async fn addresses_of_targets(
    records: Vec<SrvRecord>,
    resolver: Option<TokioResolver>,
    service: &str,
) -> io::Result<Vec<SocketAddr>> {
    let records = order_records(records, &mut rand::rng());
    let mut lookups = TaskSet::default();
    for (index, record) in
        records.into_iter().filter(|record| !record.target.is_empty()).take(TARGETS_MAX).enumerate()
    {
        let resolver = resolver.clone();
        lookups.spawn(boxed(async move {
            if !record.addrs.is_empty() {
                let addrs = at_port(record.addrs, record.port);
                remember_host_name(&record.target, &addrs);
                return (index, addrs);
            }
            let found =
                timeout(TARGET_LOOKUP_TIMEOUT, addresses(resolver.as_ref(), &record.target, record.port))
                    .await;
            (index, found.ok().and_then(Result::ok).unwrap_or_default())
        }));
    }
    let mut found = lookups.join_all().await;
    macula_proto::sort::by_key(&mut found, |(index, _)| *index);
    let mut addrs: Vec<SocketAddr> = Vec::new();
    for addr in found.into_iter().flat_map(|(_, addrs)| addrs) {
        if !addrs.contains(&addr) {
            addrs.push(addr);
        }
    }
    if addrs.is_empty() {
        let message = format!("no SRV target of {service} resolves to an address");
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    Ok(addrs)
}

/// Returns the name to query. A domain that starts with `_` is already a full service name, which lets
/// several meshes share a domain.
fn service_name(domain: &str) -> String {
    if domain.starts_with('_') { domain.into() } else { format!("_macula._udp.{domain}") }
}

/// Resolves a host with `resolver`, falling back to the system resolver.
async fn addresses(resolver: Option<&TokioResolver>, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(resolver) = resolver {
        // Query AAAA and A records separately. `lookup_ip` waits for both answers, so if one timed out, the
        // other would be discarded too.
        let (v6, v4) = tokio::join!(
            addresses_of_type(resolver, host, RecordType::AAAA),
            addresses_of_type(resolver, host, RecordType::A)
        );
        let addrs = at_port(v6.into_iter().chain(v4), port);
        if !addrs.is_empty() {
            remember_host_name(host, &addrs);
            return Ok(addrs);
        }
    }
    resolve_host(host, port).await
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

/// Builds a non-caching resolver for `servers`, or for the system's DNS servers if `servers` is empty.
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
    (options.timeout, options.attempts) = (QUERY_TIMEOUT, 1);
    builder.build().map_err(io::Error::other)
}

/// Returns the SRV records of `name`, which may be an empty list.
async fn look_up(resolver: &TokioResolver, name: &str) -> io::Result<Vec<SrvRecord>> {
    let found = match resolver.srv_lookup(name).await {
        Ok(found) => found,
        Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
        Err(error) => return Err(io::Error::other(format!("the DNS lookup of {name} failed: {error}"))),
    };
    let addrs_of = |host: &Name| -> Vec<IpAddr> {
        let additional = found.additionals().iter().filter(|additional| additional.name == *host);
        additional.filter_map(|additional| additional.data.ip_addr()).collect()
    };
    let records = found.answers().iter().filter_map(|answer| match &answer.data {
        RData::SRV(srv) => Some(SrvRecord {
            priority: srv.priority,
            weight: srv.weight,
            port: srv.port,
            // The system resolver needs internationalized names in their ASCII form.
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
#[path = "dns/dns_test.rs"]
mod tests;
