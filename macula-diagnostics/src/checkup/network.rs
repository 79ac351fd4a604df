//! Checks of a node's connectivity to its mesh.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use macula_transport::{CertificateWarning, Refusal, TransportError};

use super::{CheckupFinding, PeerFacts, PeerReport, Subject};
use crate::health::network::ConnectionFacts;
use crate::health::{HealthFinding, MeshFacts, name};
use crate::text::{count, list};
use crate::{Finding, Severity, worst};

/// UDP payload size that every QUIC path must support (RFC 9000 §14), in bytes.
pub(crate) const MTU_MIN: u16 = 1_200;

/// Largest clock skew that is considered harmless, in milliseconds.
const CLOCK_SKEW_TOLERATED_MS: i64 = 2_000;

/// Clock skew at which the check fails, in milliseconds. A skew this large affects certificates, retained
/// values and directory records.
const CLOCK_SKEW_FAILURE_MS: i64 = 60_000;

/// Health checks that [`node`] ignores, because other checks in this module cover them in more detail.
const COVERED_HEALTH_CHECKS: [&str; 10] = [
    name::MESH,
    name::ROUTING_TABLE,
    name::CERTIFICATE,
    name::DISK,
    name::STORE,
    name::GROUP,
    name::STATE,
    name::NETWORK,
    name::RELAY,
    name::COMPATIBILITY,
];

pub(crate) const REJOIN_ADVICE: &str = "run `macula_ctl join ADDR` to rejoin";

/// Reports the most severe health problem that no other check covers.
pub fn node(health: &[HealthFinding]) -> CheckupFinding {
    match worst(health.iter().filter(|finding| !COVERED_HEALTH_CHECKS.contains(&finding.subject))) {
        Some(problem) => problem.clone().map_subject(|_| Subject::Node),
        None => Finding::ok(Subject::Node, "its tasks are running"),
    }
}

/// Status of the node's certificate, from local checks and from peers.
#[derive(Clone, Debug)]
pub struct CertificateReport {
    /// Problems found by checking the certificate locally.
    pub warnings: Vec<CertificateWarning>,
    /// A refusal reported by peers, if any.
    pub refused_by_peers: Option<CertificateWarning>,
    /// Issuer and expiry, or `None` if the certificate is self-signed.
    pub issued: Option<IssuedCertificate>,
    /// Whether the node trusts no authority, and therefore accepts any peer.
    pub is_mesh_open: bool,
}

/// A certificate signed by an authority.
#[derive(Clone, Debug)]
pub struct IssuedCertificate {
    /// Name of the authority.
    pub issuer: String,
    /// Expiry date, formatted for display.
    pub until: String,
}

/// Checks that peers accept the node's certificate.
pub fn certificate(report: &CertificateReport) -> CheckupFinding {
    let advice = "`macula_ctl cert show` has details. To get a new certificate, join with a new ticket \
                  (docs/reference/mesh.md) or issue one from your own authority (docs/reference/certificates.md)";
    let refusal =
        report.warnings.iter().find(|warning| matches!(warning, CertificateWarning::Refused { .. }));
    if let Some(refusal) = refusal.or(report.refused_by_peers.as_ref()) {
        return Finding::failure(Subject::Certificate, refusal.to_string(), advice);
    }
    if let Some(warning) = report.warnings.first() {
        return Finding::warning(Subject::Certificate, warning.to_string(), advice);
    }
    let mut message = match &report.issued {
        Some(IssuedCertificate { issuer, until }) => format!("signed by `{issuer}`, valid until {until}"),
        None => "self-signed".into(),
    };
    if report.is_mesh_open {
        message.push_str("; this node accepts peers with any key, so the mesh is open");
    }
    Finding::ok(Subject::Certificate, message)
}

/// Checks that the node is in a mesh.
///
/// `joined_through` describes the seed that the node joined through, and `founders_expected` is the value of
/// `platform.founders_expected`.
pub fn mesh(mesh: &MeshFacts, joined_through: Option<&str>, founders_expected: usize) -> CheckupFinding {
    if mesh.has_left {
        return Finding::failure(Subject::Mesh, "this node was told to leave its mesh", REJOIN_ADVICE);
    }
    if mesh.members > 1 {
        let through = joined_through.map(|seed| format!(", joined through {seed}")).unwrap_or_default();
        return Finding::ok(Subject::Mesh, format!("{} members{through}", mesh.members));
    }
    if let Some(failure) = &mesh.join_failure {
        let advice = "run `macula_ctl check ADDR` with the address of a seed to find the cause";
        return Finding::failure(Subject::Mesh, format!("alone, though it has seeds: {failure}"), advice);
    }
    if !mesh.has_joined {
        let advice = "the node is still contacting its seeds; wait for it with `macula_ctl check --wait 30s`";
        return Finding::failure(Subject::Mesh, "this node has not joined yet", advice);
    }
    if founders_expected > 1 {
        let message = format!("alone, though `platform.founders_expected` is {founders_expected}");
        return Finding::failure(Subject::Mesh, message, "start the other nodes, and allow UDP between them");
    }
    let advice = "this is normal for the first node. Otherwise, join a mesh with `macula_ctl join ADDR`, and \
                  use `seeds add ADDR` to rejoin automatically";
    Finding::warning(Subject::Mesh, "no other member is known", advice)
}

/// Reports the result of resolving a seed's name.
pub fn dns(seed: &str, resolved: Result<&[SocketAddr], &io::Error>) -> CheckupFinding {
    match resolved {
        Ok(addrs) => {
            let addrs: Vec<_> = addrs.iter().map(ToString::to_string).collect();
            Finding::ok(Subject::Dns, format!("{seed} resolves to {}", addrs.join(", ")))
        }
        Err(error) => {
            let advice = "correct the name or its DNS records; `bootstrap.dns_servers` selects other servers \
                          for SRV lookups";
            Finding::failure(Subject::Dns, format!("{seed}: {error}"), advice)
        }
    }
}

/// Checks that the probed nodes are reachable. Fails only if none of them is.
pub fn udp(reports: &[PeerReport]) -> CheckupFinding {
    if reports.is_empty() {
        return Finding::ok(Subject::Udp, "there is no other node to try");
    }
    let errors = reports.iter().filter_map(|report| Some((&report.name, report.outcome.as_ref().err()?)));
    let errors: Vec<String> = errors.map(|(name, error)| format!("{name}: {error}")).collect();
    let advice = "start these nodes if they are down, and allow UDP to and from their ports in every \
                  firewall. Nodes behind different NATs need a member at a public address as their relay";
    let rtts: Vec<Duration> = reachable(reports).map(|(_, facts)| facts.rtt).collect();
    let (Some(min), Some(max)) = (rtts.iter().min(), rtts.iter().max()) else {
        return Finding::failure(
            Subject::Udp,
            format!("no other node can be reached: {}", list(&errors)),
            advice,
        );
    };
    if !errors.is_empty() {
        let message =
            format!("{} of {} nodes cannot be reached: {}", errors.len(), reports.len(), list(&errors));
        return Finding::warning(Subject::Udp, message, advice);
    }
    let nodes = count(rtts.len(), "node answers", "nodes answer");
    let range = if min == max { format!("{max:.1?}") } else { format!("{min:.1?} to {max:.1?}") };
    Finding::ok(Subject::Udp, format!("{nodes}, within {range}"))
}

/// Amends a passed [`udp`] finding if the nodes answered only through tunnels. This causes no warning, because
/// all features work without UDP.
pub fn note_tunnels(mut finding: CheckupFinding, is_udp_blocked: bool) -> CheckupFinding {
    if is_udp_blocked && !finding.is_problem() {
        finding.message = format!("blocked, so this node tunnels over TCP; {}", finding.message);
    }
    finding
}

/// Reports the node's reachability, and any problem of the other [network checks](crate::health::network).
pub fn reachability(health: &[HealthFinding]) -> Vec<CheckupFinding> {
    let convert = |finding: &HealthFinding| {
        let subject = match finding.subject {
            name::NETWORK => Subject::Network,
            name::RELAY if finding.is_problem() => Subject::Network,
            name::COMPATIBILITY if finding.is_problem() => Subject::Versions,
            _ => return None,
        };
        Some(finding.clone().map_subject(|_| subject))
    };
    health.iter().filter_map(convert).collect()
}

/// Reports the path to each named node. An indirect path is normal behind a NAT, and causes no warning.
pub fn paths<'a>(
    connections: impl IntoIterator<Item = (&'a str, &'a ConnectionFacts)>,
) -> Vec<CheckupFinding> {
    let report = |(name, connection): (&str, &ConnectionFacts)| {
        Finding::ok(Subject::Path, format!("{name} is {}", connection.describe()))
    };
    connections.into_iter().map(report).collect()
}

/// Replaces the advice of a failed `finding` if the certificate check failed too, since the certificate is
/// then the likely cause.
pub fn defer_to_certificate(finding: CheckupFinding, certificate: &CheckupFinding) -> CheckupFinding {
    if finding.is_failure() && certificate.is_failure() {
        return finding.with_advice("fix the problem with the certificate first");
    }
    finding
}

/// Explains why the node at `addr` could not be reached or refused the connection.
pub fn connect_error(addr: &str, error: &TransportError) -> CheckupFinding {
    let (subject, advice) = match error {
        TransportError::Refused { refusal, .. } => refusal_advice(refusal),
        TransportError::Myself => (Subject::Udp, "give the address of another node"),
        TransportError::Family { .. } => {
            (Subject::Udp, "set MACULA_NODE_ADDRESS to `[::]:0` to use both IPv4 and IPv6")
        }
        _ => (
            Subject::Udp,
            "check that a node listens there, and allow UDP to and from that port in every firewall. The \
             path must also carry packets of 1,280 bytes",
        ),
    };
    let cause = error.to_string();
    let message = if cause.contains(addr) { cause } else { format!("{addr}: {cause}") };
    Finding::failure(subject, message, advice)
}

fn refusal_advice(refusal: &Refusal) -> (Subject, &'static str) {
    match refusal {
        Refusal::Realm => (
            Subject::Realm,
            "name a realm of that mesh: `node.realms`, MACULA_NODE_REALMS or `start --realm`",
        ),
        Refusal::Version => (
            Subject::Versions,
            "give both nodes a common name in `quic.alpn`; if they already have one, upgrade the older node",
        ),
        Refusal::Expired => {
            (Subject::Certificate, "renew the certificate, or correct the clock if it is wrong")
        }
        Refusal::UnknownAuthority => (
            Subject::Certificate,
            "ask the operator of that mesh for a ticket (`macula_ctl invite`), and start the node with \
             `--join TICKET`. If you use your own authority, see docs/reference/certificates.md",
        ),
        Refusal::Duplicate(_) => (
            Subject::Certificate,
            "a running node already uses this certificate; run the check from that node with \
             `macula_ctl --node NAME check ADDR`",
        ),
        Refusal::Cloned => {
            (Subject::Certificate, "see docs/reference/provisioning.md#cloned-and-moved-cards")
        }
        Refusal::Full => (Subject::Udp, "try again later, or raise `quic.connections_max` on that node"),
        Refusal::Policy(_) => (Subject::Certificate, "contact the operator of that mesh"),
        _ => {
            (Subject::Certificate, "create a new certificate as described in docs/reference/certificates.md")
        }
    }
}

/// Warns if any path is limited to QUIC's minimum packet size. Returns `None` if no MTU is known.
pub fn mtu(reports: &[PeerReport]) -> Option<CheckupFinding> {
    let (smallest, name) = reachable(reports).filter_map(|(name, facts)| Some((facts.mtu?, name))).min()?;
    if smallest > MTU_MIN {
        return Some(Finding::ok(Subject::Mtu, format!("packets of up to {smallest} bytes get through")));
    }
    let message = format!("only minimum-size packets ({MTU_MIN} bytes) are known to get through to {name}");
    let advice =
        "this works, but is less efficient. Check whether tunnels or VPNs on the path allow a larger MTU";
    Some(Finding::warning(Subject::Mtu, message, advice))
}

/// Checks clock skew, taking the median of the other nodes' clocks as the correct time.
///
/// Returns `None` if no node was reachable.
pub fn clock(reports: &[PeerReport]) -> Option<CheckupFinding> {
    let mut offsets: Vec<(i64, &str)> =
        reachable(reports).filter_map(|(name, facts)| Some((facts.clock_ahead_ms?, name))).collect();
    offsets.sort_unstable();
    let Some((median, _)) = offsets.get(offsets.len() / 2).copied() else {
        let message = "the other nodes run a version that does not report its time";
        return reachable(reports).next().map(|_| Finding::ok(Subject::Clock, message));
    };
    let advice = "enable clock synchronisation, for example with `timedatectl set-ntp true`";
    if median.abs() > CLOCK_SKEW_TOLERATED_MS {
        let others = if offsets.len() == 1 { "that of the other node" } else { "those of most other nodes" };
        let message = format!("this machine's clock is {} {others}", describe_offset(-median));
        return Some(match median.abs() {
            CLOCK_SKEW_FAILURE_MS.. => Finding::failure(Subject::Clock, message, advice),
            _ => Finding::warning(Subject::Clock, message, advice),
        });
    }
    let (outlier, name) = offsets.iter().copied().max_by_key(|(offset, _)| (offset - median).abs())?;
    if (outlier - median).abs() > CLOCK_SKEW_TOLERATED_MS {
        // A wrong clock on another machine is only a warning for this node, however large the skew.
        let message = format!("the clock of {name} is {} the others", describe_offset(outlier - median));
        return Some(Finding::warning(Subject::Clock, message, advice));
    }
    let skew = outlier.abs().max(median.abs());
    Some(Finding::ok(Subject::Clock, format!("differs from others by at most {skew} ms")))
}

/// Warns if a node runs a build other than `local_build`. Returns `None` if no node was reachable.
pub fn versions(reports: &[PeerReport], local_build: &str) -> Option<CheckupFinding> {
    let mut builds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, facts) in reachable(reports) {
        builds.entry(&facts.build).or_default().push(name);
    }
    if builds.keys().all(|build| *build == local_build) {
        return (!builds.is_empty())
            .then(|| Finding::ok(Subject::Versions, format!("all run {local_build}")));
    }
    let others = builds.iter().filter(|(build, _)| **build != local_build);
    let others: Vec<String> = others.map(|(build, names)| format!("{build} at {}", list(names))).collect();
    let message = format!("this node runs {local_build}, but others differ: {}", others.join("; "));
    Some(Finding::warning(Subject::Versions, message, "upgrade the older nodes, one at a time"))
}

/// The access policy that a member advertises.
#[derive(Clone, Debug)]
pub struct MemberPolicy {
    /// Name that identifies the member in messages.
    pub name: String,
    /// Fingerprint of the member's policy, or `None` if it has no policy.
    pub fingerprint: Option<String>,
}

/// Warns about the rules of the local policy that probably allow or deny nothing, given a warning for each.
pub fn ineffective_rules(warnings: &[String]) -> Option<CheckupFinding> {
    let (first, others) = warnings.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!("; and {} more", others.len()) };
    let advice = "correct the policy file; `macula_ctl authz check FILE` lists all its warnings";
    Some(Finding::warning(Subject::Policy, format!("{first}{more}"), advice))
}

/// Warns about members whose policy differs from the most common one.
pub fn policies(members: &[MemberPolicy]) -> CheckupFinding {
    let mut by_policy: BTreeMap<Option<&str>, Vec<&str>> = BTreeMap::new();
    for member in members {
        by_policy.entry(member.fingerprint.as_deref()).or_default().push(&member.name);
    }
    let usual = by_policy.iter().max_by_key(|(_, names)| names.len()).map(|(policy, _)| *policy);
    let others = by_policy.iter().filter(|(policy, _)| Some(**policy) != usual);
    let others: Vec<&str> = others.flat_map(|(_, names)| names).copied().collect();
    let difference = match (usual.flatten(), others.is_empty()) {
        (None, true) => {
            return Finding::ok(Subject::Policy, "no member has a policy, so everything is allowed");
        }
        (Some(_), true) => return Finding::ok(Subject::Policy, "all members have the same policy"),
        (Some(_), false) => "policy is missing or differs from that of most members",
        (None, false) => "a policy is set, but most members have none",
    };
    let advice = "give all nodes the same `security.policy_file`, or `security.policy_from_mesh` and a deployed policy";
    Finding::warning(Subject::Policy, format!("{}: {difference}", list(&others)), advice)
}

/// Checks that the routing table holds at least `min(other_members, bucket_size) / 2` contacts.
/// `other_members` counts only the members that can be dialled.
pub fn buckets(contacts: usize, buckets: usize, other_members: usize, bucket_size: usize) -> CheckupFinding {
    let message = format!(
        "{} in {}; {} can be dialled",
        count(contacts, "contact", "contacts"),
        count(buckets, "bucket", "buckets"),
        count(other_members, "other member", "other members")
    );
    let advice =
        "`macula_ctl join ADDR` refills the routing table. If that does not help, see the `udp` check";
    match contacts {
        0 if other_members > 0 => Finding::failure(Subject::Buckets, message, advice),
        _ if contacts * 2 < other_members.min(bucket_size) => {
            Finding::warning(Subject::Buckets, message, advice)
        }
        _ => Finding::ok(Subject::Buckets, message),
    }
}

/// Summarizes the health findings of the Raft groups and their storage.
///
/// A warning is raised to a failure if any group lacks a majority.
pub fn quorum(platform: &[HealthFinding], all_have_majority: bool) -> Option<CheckupFinding> {
    let finding =
        worst(platform).or_else(|| platform.iter().find(|finding| finding.subject == name::GROUP))?;
    let mut finding = finding.clone().map_subject(|_| Subject::Quorum);
    if finding.is_problem() && !all_have_majority {
        finding.severity = Severity::Failure;
    }
    Some(finding)
}

/// Status of a running node's multicast discovery.
#[derive(Clone, Debug)]
pub struct MulticastFacts {
    /// Value of `bootstrap.multicast`.
    pub is_enabled: bool,
    /// The error that prevents beacons from being sent and received, if any.
    pub error: Option<String>,
    /// Number of beacons received from other nodes.
    pub beacons: u64,
    /// Whether the node knows no other member.
    pub is_alone: bool,
}

/// Checks that a node with multicast discovery enabled receives beacons.
pub fn multicast(facts: &MulticastFacts) -> CheckupFinding {
    match &facts.error {
        _ if !facts.is_enabled => Finding::ok(Subject::Multicast, "off: `bootstrap.multicast` turns it on"),
        Some(error) => multicast_unavailable(error),
        None if facts.beacons == 0 && facts.is_alone => multicast_silent(),
        None => {
            let beacons = count(facts.beacons, "beacon", "beacons");
            Finding::ok(Subject::Multicast, format!("on: {beacons} received from other nodes"))
        }
    }
}

/// Reports the number of nodes that responded to a one-off multicast query.
pub fn multicast_query(responders: Result<usize, &io::Error>) -> CheckupFinding {
    match responders {
        Ok(0) => multicast_silent(),
        Ok(nodes) => {
            let nodes = count(nodes, "node answers", "nodes answer");
            Finding::ok(Subject::Multicast, format!("{nodes} on the local network"))
        }
        Err(error) => multicast_unavailable(&error.to_string()),
    }
}

fn multicast_unavailable(error: &str) -> CheckupFinding {
    let advice = "check that this machine has a network interface that is up and supports multicast";
    Finding::warning(Subject::Multicast, format!("cannot send or receive beacons: {error}"), advice)
}

fn multicast_silent() -> CheckupFinding {
    let advice = "set `bootstrap.multicast` on the other nodes too, and open UDP port 4100. Some wireless \
                  networks isolate their clients";
    Finding::warning(Subject::Multicast, "no other node is heard on the local network", advice)
}

/// Warns if a node listens on all interfaces but advertises only loopback addresses.
pub fn advertised(listen: SocketAddr, advertised: &[SocketAddr]) -> Option<CheckupFinding> {
    let is_hidden = listen.ip().is_unspecified() && advertised.iter().all(|addr| addr.ip().is_loopback());
    is_hidden.then(|| {
        let message = "this node advertises a loopback address, so other machines cannot reach it";
        Finding::warning(
            Subject::Udp,
            message,
            "connect this machine to a network, and remove any loopback address from `node.advertise`",
        )
    })
}

fn reachable(reports: &[PeerReport]) -> impl Iterator<Item = (&str, &PeerFacts)> {
    reports.iter().filter_map(|report| Some((&*report.name, report.outcome.as_ref().ok()?)))
}

fn describe_offset(ms: i64) -> String {
    let offset = Duration::from_millis(ms.unsigned_abs());
    format!("{offset:.1?} {}", if ms < 0 { "behind" } else { "ahead of" })
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    fn reached(name: &str, clock_ahead_ms: i64, mtu: u16) -> PeerReport {
        let rtt = Duration::from_millis(1);
        let build = "macula/1".into();
        PeerReport {
            name: name.into(),
            outcome: Ok(PeerFacts { rtt, mtu: Some(mtu), clock_ahead_ms: Some(clock_ahead_ms), build }),
        }
    }

    fn unreachable(name: &str) -> PeerReport {
        PeerReport { name: name.into(), outcome: Err(TransportError::Closed) }
    }

    #[test]
    fn clock_furthest_from_median_is_blamed() {
        let evaluate = |ahead: &[i64]| {
            let reports: Vec<_> =
                ahead.iter().zip(["a", "b", "c"]).map(|(ahead, name)| reached(name, *ahead, 1_500)).collect();
            let finding = clock(&reports).unwrap();
            assert_eq!(finding.advice.is_some(), finding.severity > Severity::Ok);
            (finding.severity, finding.message)
        };
        assert_eq!(evaluate(&[3, -40, 0]).0, Severity::Ok);
        for (ahead, severity, message) in [
            (
                &[5_000, 5_100, 4_900][..],
                Severity::Warning,
                "this machine's clock is 5.0s behind those of most other nodes",
            ),
            (
                &[-3_600_000],
                Severity::Failure,
                "this machine's clock is 3600.0s ahead of that of the other node",
            ),
            (&[0, 90_000, 10], Severity::Warning, "the clock of b is 90.0s ahead of the others"),
        ] {
            assert_eq!(evaluate(ahead), (severity, message.into()));
        }
        assert_eq!(clock(&[unreachable("a")]), None);
    }

    #[test]
    fn udp_finding_mentions_tunnels() {
        let passed = || udp(&[reached("a", 0, 1_500)]);
        assert!(
            note_tunnels(passed(), true)
                .message
                .starts_with("blocked, so this node tunnels over TCP; 1 node")
        );
        assert_eq!(note_tunnels(passed(), false).message, passed().message);
    }

    #[test]
    fn udp_fails_only_if_all_nodes_are_unreachable() {
        assert_eq!(udp(&[]).severity, Severity::Ok);
        assert_eq!(udp(&[reached("a", 0, 1_500)]).severity, Severity::Ok);
        let some = udp(&[reached("a", 0, 1_500), unreachable("b")]);
        assert_eq!(some.severity, Severity::Warning);
        assert!(some.message.starts_with("1 of 2 nodes cannot be reached: b: "), "{}", some.message);
        let all = ["b", "c", "d", "e", "f"].map(unreachable);
        assert!(udp(&all).severity == Severity::Failure && udp(&all).message.ends_with("and 2 more"));
    }

    #[test]
    fn mtu_versions_and_buckets_are_evaluated() {
        let wide = reached("a", 0, 1_452);
        let narrow = reached("b", 0, MTU_MIN);
        assert_eq!(mtu(from_ref(&wide)).unwrap().severity, Severity::Ok);
        assert!(mtu(&[wide.clone(), narrow.clone()]).unwrap().message.ends_with("to b"));
        assert_eq!(versions(from_ref(&wide), "macula/1").unwrap().severity, Severity::Ok);
        let differ = versions(&[wide, narrow], "macula/2").unwrap();
        assert_eq!(differ.message, "this node runs macula/2, but others differ: macula/1 at a, b");
        for (contacts, others, severity) in [
            (0, 0, Severity::Ok),
            (0, 1, Severity::Failure),
            (3, 100, Severity::Warning),
            (10, 100, Severity::Ok),
        ] {
            assert_eq!(buckets(contacts, 1, others, 20).severity, severity, "{contacts} of {others}");
        }
    }

    #[test]
    fn members_with_minority_policy_are_named() {
        let evaluate = |policies: &[&str]| {
            let members = policies.iter().zip(["a", "b", "c"]);
            let members = members.map(|(policy, name)| {
                let fingerprint = Some(String::from(*policy)).filter(|text| !text.is_empty());
                MemberPolicy { name: name.into(), fingerprint }
            });
            let finding = super::policies(&members.collect::<Vec<_>>());
            (finding.severity, finding.message)
        };
        assert_eq!(evaluate(&["", "", ""]).0, Severity::Ok);
        assert_eq!(evaluate(&["1", "1"]).0, Severity::Ok);
        for (policies, message) in [
            (["1", "1", "2"], "c: policy is missing or differs from that of most members"),
            (["1", "", "1"], "b: policy is missing or differs from that of most members"),
            (["1", "", ""], "a: a policy is set, but most members have none"),
        ] {
            assert_eq!(evaluate(&policies), (Severity::Warning, message.into()));
        }
    }

    #[test]
    fn each_refusal_has_subject_and_advice() {
        let addr = "192.0.2.1:4000";
        for (refusal, subject) in [
            (Refusal::Realm, Subject::Realm),
            (Refusal::Version, Subject::Versions),
            (Refusal::UnknownAuthority, Subject::Certificate),
            (Refusal::Expired, Subject::Certificate),
            (Refusal::Full, Subject::Udp),
        ] {
            let finding =
                connect_error(addr, &TransportError::Refused { addr: addr.parse().unwrap(), refusal });
            assert_eq!(
                (finding.subject, finding.severity, finding.advice.is_some()),
                (subject, Severity::Failure, true)
            );
            assert_eq!(finding.message.matches(addr).count(), 1, "{}", finding.message);
        }
        let silent = TransportError::Unreachable {
            addrs: vec![addr.parse().unwrap()],
            waited: Duration::from_secs(5),
        };
        let finding = connect_error(addr, &silent);
        assert_eq!((finding.subject, finding.message.matches(addr).count()), (Subject::Udp, 1));
    }

    #[test]
    fn group_warning_is_failure_without_majority() {
        let degraded = [Finding::ok(name::DISK, ""), Finding::warning(name::GROUP, "voter down", "start it")];
        assert_eq!(quorum(&degraded, true).unwrap().severity, Severity::Warning);
        assert_eq!(quorum(&degraded, false).unwrap().severity, Severity::Failure);
        assert_eq!(node(&degraded).severity, Severity::Ok, "the quorum check covers groups");
    }
}
