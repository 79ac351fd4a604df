//! Finds a node by an address, as one that joins does.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use macula_transport::{PeerInfo, QuicTransport};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::meet::{PeerReport, question};
use super::{Check, Subject, judge};
use crate::bootstrap::{Resolver, Seed};
use crate::dial::first_to_answer;

/// A name may take so long to look up.
const NAME_MAX: Duration = Duration::from_secs(5);

/// Names that are looked up at once.
const NAMES_MAX: usize = 8;

/// The node behind an address and what was found out about it, or why it cannot be reached.
pub(super) async fn knock(
    transport: &QuicTransport,
    resolver: &Resolver,
    addr: &str,
) -> (Vec<Check>, Option<(PeerInfo, PeerReport)>) {
    let seed = match addr.parse::<Seed>() {
        Ok(seed) => seed,
        Err(error) => {
            let mend = "give an address as host:port, or a domain with SRV records";
            return (vec![Check::failure(Subject::Dns, error.to_string(), mend)], None);
        }
    };
    let (name, addrs) = look_up(resolver, &seed).await;
    let mut checks: Vec<_> = name.into_iter().collect();
    let Some(addrs) = addrs else { return (checks, None) };
    match first_to_answer(transport, addrs).await {
        Ok((_, peer)) => {
            let facts = question(transport, &peer).await;
            (checks, Some((peer, PeerReport { name: addr.into(), outcome: Ok(facts) })))
        }
        Err(error) => {
            checks.push(judge::refused(addr, &error));
            (checks, None)
        }
    }
}

/// Whether the names of these seeds can be looked up.
pub(super) async fn names(resolver: &Resolver, seeds: Vec<Seed>) -> Vec<Check> {
    let mut lookups = JoinSet::new();
    for seed in seeds.into_iter().filter(has_name).take(NAMES_MAX) {
        let resolver = resolver.clone();
        lookups.spawn(async move { look_up(&resolver, &seed).await.0 });
    }
    let mut checks: Vec<_> = lookups.join_all().await.into_iter().flatten().collect();
    checks.sort_by(|one, other| one.found.cmp(&other.found));
    if checks.is_empty() {
        checks.push(Check::ok(Subject::Dns, "no seed has a name to look up"));
    }
    checks
}

/// All addresses that these seeds stand for.
pub(super) async fn addresses(resolver: &Resolver, seeds: Vec<Seed>) -> BTreeSet<SocketAddr> {
    let mut lookups = JoinSet::new();
    for seed in seeds {
        let resolver = resolver.clone();
        lookups.spawn(async move { look_up(&resolver, &seed).await.1 });
    }
    lookups.join_all().await.into_iter().flatten().flatten().collect()
}

/// An address needs no look-up, and hence no check.
async fn look_up(resolver: &Resolver, seed: &Seed) -> (Option<Check>, Option<Vec<SocketAddr>>) {
    let late = || Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {NAME_MAX:?}")));
    let found = timeout(NAME_MAX, resolver.addresses(seed)).await.unwrap_or_else(|_| late());
    let check = match &found {
        Ok(addrs) => {
            let addrs: Vec<_> = addrs.iter().map(ToString::to_string).collect();
            Check::ok(Subject::Dns, format!("{seed} stands for {}", addrs.join(", ")))
        }
        Err(error) => {
            let mend =
                "correct the name or its records; `bootstrap.dns_servers` asks other servers for SRV records";
            Check::failure(Subject::Dns, format!("{seed}: {error}"), mend)
        }
    };
    (has_name(seed).then_some(check), found.ok())
}

fn has_name(seed: &Seed) -> bool {
    seed.host().parse::<IpAddr>().is_err()
}
