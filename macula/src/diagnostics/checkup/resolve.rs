//! Resolves seeds and connects to them, the same way as a joining node does.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_diagnostics::Finding;
use macula_diagnostics::checkup::{CheckupFinding, PeerReport, Subject, network};
use macula_diagnostics::probe::peer;
use macula_discovery::{Resolver, Seed, first_to_answer};
use macula_proto::NodeId;
use macula_proto::erase::boxed;
use macula_transport::QuicTransport;
use macula_transport::tasks::TaskSet;
use tokio::time::timeout;

const DNS_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of seed names that are checked.
const NAMES_MAX: usize = 8;

/// Connects to the node at `addr` and probes it. Adds the DNS result and any error to `findings`.
pub(super) async fn probe_address(
    transport: &QuicTransport,
    resolver: &Resolver,
    addr: &str,
    findings: &mut Vec<CheckupFinding>,
) -> Option<(NodeId, PeerReport)> {
    let seed = match addr.parse::<Seed>() {
        Ok(seed) => seed,
        Err(error) => {
            let advice = "give an address as host:port, or a domain with SRV records";
            findings.push(Finding::failure(Subject::Dns, error.to_string(), advice));
            return None;
        }
    };
    let resolved = resolve(resolver, &seed).await;
    if has_name(&seed) {
        findings.push(network::dns(&seed.to_string(), resolved.as_deref()));
    }
    match first_to_answer(transport, resolved.ok()?).await {
        Ok((_, info)) => {
            let facts = peer::probe(transport, &info).await;
            Some((info.id, PeerReport { name: addr.into(), outcome: Ok(facts) }))
        }
        Err(error) => {
            findings.push(network::connect_error(addr, &error));
            None
        }
    }
}

/// Checks that the seeds given by name can be resolved.
pub(super) async fn check_names(resolver: &Resolver, seeds: Vec<Seed>) -> Vec<CheckupFinding> {
    let mut lookups = TaskSet::default();
    for seed in seeds.into_iter().filter(has_name).take(NAMES_MAX) {
        let resolver = resolver.clone();
        lookups.spawn(boxed(async move {
            let resolved = resolve(&resolver, &seed).await;
            network::dns(&seed.to_string(), resolved.as_deref())
        }));
    }
    let mut findings = lookups.join_all().await;
    macula_proto::sort::by(&mut findings, |a, b| a.message.cmp(&b.message));
    if findings.is_empty() {
        findings.push(Finding::ok(Subject::Dns, "no seed has a name to look up"));
    }
    findings
}

/// Returns the addresses of all seeds that can be resolved.
pub(super) async fn resolve_all(resolver: &Resolver, seeds: Vec<Seed>) -> BTreeSet<SocketAddr> {
    let mut lookups = TaskSet::default();
    for seed in seeds {
        let resolver = resolver.clone();
        lookups.spawn(boxed(async move { resolve(&resolver, &seed).await.unwrap_or_default() }));
    }
    lookups.join_all().await.into_iter().flatten().collect()
}

async fn resolve(resolver: &Resolver, seed: &Seed) -> io::Result<Vec<SocketAddr>> {
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {DNS_TIMEOUT:?}"));
    timeout(DNS_TIMEOUT, resolver.addresses(seed)).await.unwrap_or_else(|_| Err(timed_out()))
}

fn has_name(seed: &Seed) -> bool {
    seed.host().parse::<IpAddr>().is_err()
}
