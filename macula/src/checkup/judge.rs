//! Judges what was found: pure functions.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use macula_transport::{Refusal, TransportError};

use super::meet::{MTU_MIN, PeerFacts, PeerReport};
use super::{Check, Subject};

/// Clocks may differ by so much without harm, in milliseconds.
const CLOCK_SLACK_MS: i64 = 2_000;

/// From here on certificates, retained values and directory records suffer.
const CLOCK_OFF_MS: i64 = 60_000;

/// Nodes that are named in one line.
const NAMES_MAX: usize = 3;

/// Whether packets get to other nodes and back.
pub(super) fn udp(met: &[PeerReport]) -> Check {
    let answers: Vec<Duration> = met.iter().filter_map(|met| Some(met.outcome.as_ref().ok()?.rtt)).collect();
    let silent = met.iter().filter_map(|met| Some((&met.name, met.outcome.as_ref().err()?)));
    let silent: Vec<String> = silent.map(|(name, error)| format!("{name}: {error}")).collect();
    let mend = "start these nodes if they are down, and let UDP pass to their ports and back in every firewall. A node behind a NAT or in a \
                container needs `node.advertise`";
    match (answers.iter().min(), answers.iter().max()) {
        _ if met.is_empty() => Check::ok(Subject::Udp, "there is no other node to try"),
        (Some(min), Some(max)) if silent.is_empty() => {
            let nodes = count(answers.len(), "node answers", "nodes answer");
            let range = if min == max { format!("{max:.1?}") } else { format!("{min:.1?} to {max:.1?}") };
            Check::ok(Subject::Udp, format!("{nodes}, within {range}"))
        }
        (Some(_), _) => {
            let found =
                format!("{} of {} nodes cannot be reached: {}", silent.len(), met.len(), listed(&silent));
            Check::warning(Subject::Udp, found, mend)
        }
        _ => Check::failure(Subject::Udp, format!("no other node can be reached: {}", listed(&silent)), mend),
    }
}

/// Why a node at an address could not be reached, or does not let this one in.
pub(super) fn refused(addr: &str, error: &TransportError) -> Check {
    let said = error.to_string();
    let found = if said.contains(addr) { said } else { format!("{addr}: {said}") };
    let TransportError::Refused { refusal, .. } = error else {
        let mend = match error {
            TransportError::Myself => "give the address of another node",
            TransportError::Family { .. } => "set MACULA_NODE_ADDRESS to `[::]:0`, which takes both families",
            _ => {
                "see whether a node listens there, and let UDP pass to that port and back in every firewall. If small packets get through, the \
                 path must carry packets of 1,280 bytes"
            }
        };
        return Check::failure(Subject::Udp, found, mend);
    };
    match refusal {
        Refusal::Realm => {
            let mend = "name a realm of that mesh: `node.realms`, MACULA_NODE_REALMS or `start --realm`";
            Check::failure(Subject::Realm, found, mend)
        }
        Refusal::Version => {
            let mend =
                "give both nodes a common name in `quic.alpn`; if they have one, upgrade the older of them";
            Check::failure(Subject::Versions, found, mend)
        }
        Refusal::Expired => Check::failure(
            Subject::Certificate,
            found,
            "renew the certificate, or set the clock that is wrong",
        ),
        Refusal::UnknownAuthority => {
            let mend = "ask who runs that mesh for a ticket, which `macula_ctl invite` makes, and start the node with `--join TICKET`. With an \
                        authority of your own, see docs/CERTIFICATES.md";
            Check::failure(Subject::Certificate, found, mend)
        }
        Refusal::Duplicate(_) => {
            let mend = "a running node has this certificate: let it check the address itself, with `macula_ctl --node NAME check ADDR`";
            Check::failure(Subject::Certificate, found, mend)
        }
        Refusal::Full => {
            Check::failure(Subject::Udp, found, "try again later, or raise `quic.connections_max` there")
        }
        Refusal::Policy(_) => Check::failure(Subject::Certificate, found, "ask who runs that mesh"),
        _ => {
            let mend = "make a new certificate as docs/CERTIFICATES.md shows";
            Check::failure(Subject::Certificate, found, mend)
        }
    }
}

/// What packets the paths carry.
pub(super) fn mtu(met: &[PeerReport]) -> Option<Check> {
    let paths = facts(met).filter_map(|(name, facts)| Some((facts.mtu?, name)));
    let (smallest, name) = paths.min()?;
    Some(if smallest > MTU_MIN {
        Check::ok(Subject::Mtu, format!("packets of up to {smallest} bytes get through"))
    } else {
        let found = format!("only the smallest packets, of {MTU_MIN} bytes, are known to get to {name}");
        let mend =
            "this works, and costs more for each byte. Tunnels and VPNs on the way may allow a larger MTU";
        Check::warning(Subject::Mtu, found, mend)
    })
}

/// Whose clock is wrong: this machine's, if most others differ from it.
pub(super) fn clock(met: &[PeerReport]) -> Option<Check> {
    let mut clocks: Vec<(i64, &str)> =
        facts(met).filter_map(|(name, facts)| Some((facts.ahead_ms?, name))).collect();
    clocks.sort_unstable();
    let Some((middle, _)) = clocks.get(clocks.len() / 2).copied() else {
        let has_met = facts(met).next().is_some();
        return has_met.then(|| {
            Check::ok(Subject::Clock, "the other nodes are too old to say what time it is for them")
        });
    };
    let sync = "`timedatectl set-ntp true` turns on the synchronisation of a clock";
    if middle.abs() > CLOCK_SLACK_MS {
        let others = if clocks.len() == 1 { "that of the other node" } else { "those of most other nodes" };
        let found = format!("this machine's clock is {} {others}", apart(-middle));
        return Some(match middle.abs() {
            CLOCK_OFF_MS.. => Check::failure(Subject::Clock, found, sync),
            _ => Check::warning(Subject::Clock, found, sync),
        });
    }
    let worst = clocks.iter().max_by_key(|(ahead, _)| (ahead - middle).abs())?;
    Some(if (worst.0 - middle).abs() > CLOCK_SLACK_MS {
        // It is not this machine's fault.
        Check::warning(
            Subject::Clock,
            format!("the clock of {} is {} the others", worst.1, apart(worst.0 - middle)),
            sync,
        )
    } else {
        Check::ok(
            Subject::Clock,
            format!("differs from others by at most {} ms", worst.0.abs().max(middle.abs())),
        )
    })
}

/// Whether all run the same software, this node included.
pub(super) fn versions(met: &[PeerReport], own: &str) -> Option<Check> {
    let mut builds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, facts) in facts(met) {
        builds.entry(&facts.build).or_default().push(name);
    }
    if builds.keys().all(|build| *build == own) {
        return (!builds.is_empty()).then(|| Check::ok(Subject::Versions, format!("all run {own}")));
    }
    let others = builds.iter().filter(|(build, _)| **build != own);
    let others: Vec<String> = others.map(|(build, names)| format!("{build} at {}", listed(names))).collect();
    let found = format!("this is {own}, and there is {}", others.join("; "));
    Some(Check::warning(Subject::Versions, found, "upgrade the older nodes, one after the other"))
}

/// Whether all members have the same policy, given the name of each and what tells its policy from others.
pub(super) fn policies(members: &[(String, Option<String>)]) -> Check {
    let mut holders: BTreeMap<Option<&str>, Vec<&str>> = BTreeMap::new();
    for (name, policy) in members {
        holders.entry(policy.as_deref()).or_default().push(name);
    }
    let usual = holders.iter().max_by_key(|(_, names)| names.len()).map(|(policy, _)| *policy);
    let others = holders.iter().filter(|(policy, _)| Some(**policy) != usual);
    let others: Vec<&str> = others.flat_map(|(_, names)| names).copied().collect();
    match (usual.flatten(), others.is_empty()) {
        (None, true) => Check::ok(Subject::Policy, "no member has one: each may do everything"),
        (Some(_), true) => Check::ok(Subject::Policy, "all members have the same one"),
        (usual, false) => {
            let what = match usual {
                Some(_) => "another policy than most members, or none",
                None => "a policy, and most members have none",
            };
            let found = format!("{}: {what}", listed(&others));
            let mend = "give all nodes the same `security.policy_file`. A changed file is read at once";
            Check::warning(Subject::Policy, found, mend)
        }
    }
}

/// Whether the directory knows enough nodes, of so many others.
pub(super) fn buckets(contacts: usize, buckets: usize, others: usize, k: usize) -> Check {
    let found = format!(
        "{} in {}, of {}",
        count(contacts, "contact", "contacts"),
        count(buckets, "bucket", "buckets"),
        count(others, "other member", "other members")
    );
    let mend =
        "`macula_ctl join ADDR` fills the routing table anew. If that does not help, see the check of udp";
    match contacts {
        0 if others > 0 => Check::failure(Subject::Buckets, found, mend),
        _ if contacts * 2 < others.min(k) => Check::warning(Subject::Buckets, found, mend),
        _ => Check::ok(Subject::Buckets, found),
    }
}

/// Whether a node hears others on the local network, if it is to.
pub(super) fn multicast(is_on: bool, failure: Option<String>, heard: u64, am_alone: bool) -> Check {
    match failure {
        _ if !is_on => Check::ok(Subject::Multicast, "off: `bootstrap.multicast` turns it on"),
        Some(why) => {
            let mend = "see whether this machine has a network interface that is up and takes multicast";
            Check::warning(Subject::Multicast, format!("neither heard nor said anything: {why}"), mend)
        }
        None if heard == 0 && am_alone => {
            let mend = "set `bootstrap.multicast` at the others too, and open UDP port 4100. Wireless networks may keep their clients apart";
            Check::warning(Subject::Multicast, "no other node is heard on the local network", mend)
        }
        None => Check::ok(
            Subject::Multicast,
            format!("on: {} of others heard", count(heard, "beacon", "beacons")),
        ),
    }
}

/// Whether anybody on the local network answered somebody who is no node.
pub(super) fn answers(there: Result<usize, &io::Error>) -> Check {
    match there {
        Ok(nodes @ 1..) => {
            let answered = count(nodes, "node answers", "nodes answer");
            Check::ok(Subject::Multicast, format!("{answered} on the local network"))
        }
        Ok(_) => multicast(true, None, 0, true),
        Err(error) => multicast(true, Some(error.to_string()), 0, true),
    }
}

/// Whether others can reach a node that listens there and tells them these addresses.
pub(super) fn advertised(listen: SocketAddr, told: &[SocketAddr]) -> Option<Check> {
    let is_hidden = listen.ip().is_unspecified() && told.iter().all(|addr| addr.ip().is_loopback());
    is_hidden.then(|| {
        let found = "this node tells others an address of the loopback, at which only this machine finds it";
        Check::warning(Subject::Udp, found, "set `node.advertise` to an address at which others reach it")
    })
}

fn facts(met: &[PeerReport]) -> impl Iterator<Item = (&str, &PeerFacts)> {
    met.iter().filter_map(|met| Some((&*met.name, met.outcome.as_ref().ok()?)))
}

fn apart(ms: i64) -> String {
    let by = Duration::from_millis(ms.unsigned_abs());
    format!("{by:.1?} {}", if ms < 0 { "behind" } else { "ahead of" })
}

/// A number with its noun, as in `1 voter` and `3 voters`.
pub(crate) fn count(number: impl TryInto<u64>, one: &str, several: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    format!("{number} {}", if number == 1 { one } else { several })
}

pub(super) fn listed(items: &[impl AsRef<str>]) -> String {
    let shown = items.iter().take(NAMES_MAX).map(AsRef::as_ref);
    let mut listed = shown.collect::<Vec<_>>().join(", ");
    if items.len() > NAMES_MAX {
        listed.push_str(&format!(" and {} more", items.len() - NAMES_MAX));
    }
    listed
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::super::Verdict;
    use super::*;

    fn met(name: &str, ahead_ms: i64, mtu: u16) -> PeerReport {
        let rtt = Duration::from_millis(1);
        let build = "macula/1".into();
        PeerReport {
            name: name.into(),
            outcome: Ok(PeerFacts { rtt, mtu: Some(mtu), ahead_ms: Some(ahead_ms), build }),
        }
    }

    fn lost(name: &str) -> PeerReport {
        PeerReport { name: name.into(), outcome: Err(TransportError::Closed) }
    }

    #[test]
    fn whoever_differs_from_most_has_the_wrong_clock() {
        let judged = |ahead: &[i64]| {
            let met: Vec<_> =
                ahead.iter().zip(["a", "b", "c"]).map(|(ahead, name)| met(name, *ahead, 1_500)).collect();
            let check = clock(&met).unwrap();
            assert_eq!(check.mend.is_some(), check.verdict > Verdict::Ok);
            (check.verdict, check.found)
        };
        assert_eq!(judged(&[3, -40, 0]).0, Verdict::Ok);
        for (ahead, verdict, says) in [
            (
                &[5_000, 5_100, 4_900][..],
                Verdict::Warning,
                "this machine's clock is 5.0s behind those of most other nodes",
            ),
            (
                &[-3_600_000],
                Verdict::Failure,
                "this machine's clock is 3600.0s ahead of that of the other node",
            ),
            (&[0, 90_000, 10], Verdict::Warning, "the clock of b is 90.0s ahead of the others"),
        ] {
            assert_eq!(judged(ahead), (verdict, says.into()));
        }
        assert_eq!(clock(&[lost("a")]), None);
    }

    #[test]
    fn some_silent_nodes_are_a_warning_and_all_a_failure() {
        assert_eq!(udp(&[]).verdict, Verdict::Ok);
        assert_eq!(udp(&[met("a", 0, 1_500)]).verdict, Verdict::Ok);
        let some = udp(&[met("a", 0, 1_500), lost("b")]);
        assert_eq!(some.verdict, Verdict::Warning);
        assert!(some.found.starts_with("1 of 2 nodes cannot be reached: b: "), "{}", some.found);
        let all = ["b", "c", "d", "e", "f"].map(lost);
        assert!(udp(&all).verdict == Verdict::Failure && udp(&all).found.ends_with("and 2 more"));
    }

    #[test]
    fn sizes_versions_and_buckets_are_compared() {
        let wide = met("a", 0, 1_452);
        let narrow = met("b", 0, MTU_MIN);
        assert_eq!(mtu(from_ref(&wide)).unwrap().verdict, Verdict::Ok);
        assert!(mtu(&[wide.clone(), narrow.clone()]).unwrap().found.ends_with("to b"));
        assert_eq!(versions(from_ref(&wide), "macula/1").unwrap().verdict, Verdict::Ok);
        let differ = versions(&[wide, narrow], "macula/2").unwrap();
        assert_eq!(differ.found, "this is macula/2, and there is macula/1 at a, b");
        for (contacts, others, verdict) in [
            (0, 0, Verdict::Ok),
            (0, 1, Verdict::Failure),
            (3, 100, Verdict::Warning),
            (10, 100, Verdict::Ok),
        ] {
            assert_eq!(buckets(contacts, 1, others, 20).verdict, verdict, "{contacts} of {others}");
        }
    }

    #[test]
    fn members_with_another_policy_than_most_are_named() {
        let judged = |policies: &[&str]| {
            let members = policies.iter().zip(["a", "b", "c"]);
            let members = members.map(|(policy, name)| {
                (name.into(), Some(String::from(*policy)).filter(|text| !text.is_empty()))
            });
            let check = super::policies(&members.collect::<Vec<_>>());
            (check.verdict, check.found)
        };
        assert_eq!(judged(&["", "", ""]).0, Verdict::Ok);
        assert_eq!(judged(&["1", "1"]).0, Verdict::Ok);
        for (policies, says) in [
            (["1", "1", "2"], "c: another policy than most members, or none"),
            (["1", "", "1"], "b: another policy than most members, or none"),
            (["1", "", ""], "a: a policy, and most members have none"),
        ] {
            assert_eq!(judged(&policies), (Verdict::Warning, says.into()));
        }
    }

    #[test]
    fn each_refusal_is_about_something_and_names_a_mend() {
        let addr = "192.0.2.1:4000";
        for (refusal, subject) in [
            (Refusal::Realm, Subject::Realm),
            (Refusal::Version, Subject::Versions),
            (Refusal::UnknownAuthority, Subject::Certificate),
            (Refusal::Expired, Subject::Certificate),
            (Refusal::Full, Subject::Udp),
        ] {
            let check = refused(addr, &TransportError::Refused { addr: addr.parse().unwrap(), refusal });
            assert_eq!(
                (check.subject, check.verdict, check.mend.is_some()),
                (subject, Verdict::Failure, true)
            );
            assert_eq!(check.found.matches(addr).count(), 1, "{}", check.found);
        }
        let silent = TransportError::Unreachable {
            addrs: vec![addr.parse().unwrap()],
            waited: Duration::from_secs(5),
        };
        let check = refused(addr, &silent);
        assert_eq!((check.subject, check.found.matches(addr).count()), (Subject::Udp, 1));
    }
}
