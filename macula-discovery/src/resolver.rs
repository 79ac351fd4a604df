//! Name resolution for seeds, through the system resolver or SRV records.

use std::io;
use std::net::{SocketAddr, SocketAddrV6};

use macula_proto::limits::CONTACT_ADDRS_MAX;
use macula_transport::remember_host_name;

use crate::Seed;

/// Resolves seeds to socket addresses.
///
/// The resolver has no cache of its own, so a DNS change is seen as soon as the servers' cached records
/// expire. The rate of queries is bounded by the rate of join attempts.
#[derive(Clone, Debug, Default)]
pub struct Resolver {
    /// DNS servers for SRV lookups. If empty, the system's servers are used.
    #[cfg_attr(not(feature = "dns"), expect(dead_code, reason = "only SRV lookups use it"))]
    servers: Vec<SocketAddr>,
}

impl Resolver {
    /// Creates a resolver that sends SRV queries to `servers`, or to the system's DNS servers if `servers` is
    /// empty.
    pub fn new(servers: &[SocketAddr]) -> Self {
        Self { servers: servers.to_vec() }
    }

    /// Returns at least one address for `seed`, in the order in which to try them.
    ///
    /// # Errors
    /// Fails if the lookup fails or finds no address.
    pub async fn addresses(&self, seed: &Seed) -> io::Result<Vec<SocketAddr>> {
        match seed.port() {
            #[cfg(feature = "dns")]
            0 => crate::dns::targets(seed.host(), &self.servers).await,
            port => resolve_host(seed.host(), port).await,
        }
    }
}

/// Returns up to [`CONTACT_ADDRS_MAX`] distinct addresses of a host, in the system's order of preference.
pub(crate) async fn resolve_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let mut addrs: Vec<SocketAddr> = vec![];
    for addr in tokio::net::lookup_host((host, port)).await? {
        let addr = without_scope(addr);
        if addrs.len() < CONTACT_ADDRS_MAX && !addrs.contains(&addr) {
            addrs.push(addr);
        }
    }
    if addrs.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address")));
    }
    remember_host_name(host, &addrs);
    Ok(addrs)
}

/// Clears the flow label and scope id of an IPv6 address, unless it is link-local and needs its scope.
fn without_scope(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V6(v6) if !v6.ip().is_unicast_link_local() => {
            SocketAddrV6::new(*v6.ip(), v6.port(), 0, 0).into()
        }
        other => other,
    }
}

impl Seed {
    /// Resolves the seed to a list of distinct addresses.
    ///
    /// The addresses of a host are in the system's order of preference. The targets of SRV records are
    /// ordered by priority and weight.
    ///
    /// # Errors
    /// Returns the resolver's error. A lookup can be slow, so the caller should apply a timeout.
    pub async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        Resolver::default().addresses(self).await
    }
}
