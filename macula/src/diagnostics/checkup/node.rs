//! Network checks of a running node.

use macula_diagnostics::checkup::network::{
    self, CertificateReport, IssuedCertificate, MemberPolicy, MulticastFacts,
};
use macula_diagnostics::checkup::{CheckupFinding, PeerReport, production};
use macula_diagnostics::probe::peer::{PROBED_MAX, probe_all};
use macula_diagnostics::{Finding, health};
use macula_membership::{Member, Membership as _};
use macula_transport::{QuicTransport, Target, Transport as _};

use super::{Check, into_checks, resolve};
use crate::node::wiring::tags;
use crate::{Answer, Node, Operator};

/// The build that this node reports to its peers.
pub(super) const LOCAL_BUILD: &str = concat!("macula/", env!("CARGO_PKG_VERSION"));

impl Node {
    async fn network_findings(&self, addr: Option<&str>) -> Vec<CheckupFinding> {
        let core = &self.inner.core;
        let discovery = &self.inner.discovery;
        let seeds = discovery.seeds.lock().entries().into_iter().map(|entry| entry.seed).collect();
        let names = resolve::check_names(&discovery.resolver, seeds).await;
        if let Some(wait) = discovery.enrolment_wait() {
            // The other checks need members, which the node may not contact yet.
            return [Finding::failure(super::Subject::Mesh, wait.message, wait.advice)]
                .into_iter()
                .chain(names)
                .collect();
        }
        let quic = core.transport.as_quic();
        let certificate = quic.map(check_certificate);
        let mut findings: Vec<_> =
            certificate.iter().cloned().chain([self.check_mesh()]).chain(names).collect();

        let mut reports = Vec::new();
        if let Some((quic, certificate)) = quic.zip(certificate) {
            if let Some(addr) = addr {
                let probed = resolve::probe_address(quic, &discovery.resolver, addr, &mut findings).await;
                reports.extend(probed.map(|(_, report)| report));
            }
            reports.extend(self.probe_members(quic).await);
            let udp = network::note_tunnels(network::udp(&reports), quic.network().is_udp_blocked);
            findings.push(network::defer_to_certificate(udp, &certificate));
            findings.extend(self.check_paths(&reports));
            findings.extend(network::advertised(quic.local_addr(), &quic.local().addrs));
            findings.extend(network::mtu(&reports));
            findings.extend(network::clock(&reports));
        } else {
            findings.push(Finding::ok(
                super::Subject::Udp,
                "not checked, because this node has a custom transport",
            ));
        }
        findings.push(network::multicast(&MulticastFacts {
            is_enabled: self.operator().config().bootstrap.multicast,
            error: discovery.nearby.failure(),
            beacons: discovery.nearby.heard(),
            is_alone: discovery.is_alone(),
        }));
        if let Some(kademlia) = core.directory.as_kademlia()
            && let Ok(table) = kademlia.routing_table().await
        {
            let facts = self.network_facts();
            let routable = facts.members.iter().filter(|member| facts.is_routable(member)).count();
            let others = routable.min(kademlia.server_count().unwrap_or(usize::MAX));
            findings.push(network::buckets(
                table.len(),
                table.buckets.len(),
                others,
                self.operator().config().routing.k,
            ));
        }
        findings.extend(self.check_quorum().await);
        findings.extend(network::versions(&reports, LOCAL_BUILD));
        findings.push(check_policies(&core.membership.members(), &|id| core.naming.display(id)));
        let policy = self.operator().policy().policy;
        findings.extend(policy.and_then(|policy| network::ineffective_rules(policy.ineffective_rules())));
        findings.insert(0, network::node(&health::evaluate(&self.health_facts()).findings));
        findings.into_iter().map(|finding| self.name_nodes_in(finding)).collect()
    }

    /// Reports this node's reachability, and its paths to the members that were just probed.
    fn check_paths(&self, reports: &[PeerReport]) -> Vec<CheckupFinding> {
        if !self.has_paths() {
            return Vec::new();
        }
        let facts = self.network_facts();
        let probed = facts.members.iter().filter(|member| reports.iter().any(|it| it.name == member.name));
        let connections = probed.filter_map(|member| Some((&*member.name, member.connection.as_ref()?)));
        let mut findings = network::reachability(&health::network::all(&facts));
        findings.extend(network::paths(connections.take(PROBED_MAX)));
        findings
    }

    /// Probes a few other members, starting at a random position in the member list.
    async fn probe_members(&self, quic: &QuicTransport) -> Vec<PeerReport> {
        let core = &self.inner.core;
        let local = self.node_id();
        let mut others: Vec<_> =
            core.membership.members().iter().map(Member::id).filter(|id| *id != local).collect();
        let first = rand::random::<u64>() as usize % others.len().max(1);
        others.rotate_left(first);
        let targets = others.into_iter().take(PROBED_MAX).map(|id| (core.naming.display(id), Target::Id(id)));
        probe_all(quic, targets.collect()).await
    }

    fn check_mesh(&self) -> CheckupFinding {
        if let Some(outage) = self.operator().cut_off() {
            return Finding::failure(
                super::Subject::Mesh,
                outage.to_string(),
                macula_discovery::CutOff::ADVICE,
            );
        }
        let seed = self.operator().bootstrap_targets().into_iter().find(|target| target.has_joined);
        let seed = seed.map(|target| format!("{} ({})", target.addr, target.origin));
        network::mesh(
            &self.mesh_facts(),
            seed.as_deref(),
            self.operator().config().platform.founders_expected,
        )
    }

    #[cfg(feature = "coordination")]
    async fn check_quorum(&self) -> Option<CheckupFinding> {
        // Request a fresh status, because the cached one may be several seconds old.
        let groups = self.inner.groups.layer.fetch_status().await;
        let platform = self.platform_checks();
        network::quorum(&platform, groups.iter().all(crate::coordination::RealmStatus::has_majority))
    }

    #[cfg(not(feature = "coordination"))]
    async fn check_quorum(&self) -> Option<CheckupFinding> {
        std::future::ready(None).await
    }
}

impl Operator<'_> {
    /// Looks for problems that keep this node out of its mesh, or soon will.
    ///
    /// The checks cover the certificate, seed names, connectivity, paths, clocks, versions, the directory and
    /// the Raft groups of the node's realms. If `addr` is given, as `host:port` or a domain, the connection
    /// to that node is checked too. Takes up to about ten seconds.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let checks = node.operator().check(None).await?;
    /// assert!(checks.iter().all(|check| check.verdict < macula::diagnostics::Verdict::Failure), "{checks:?}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down.
    pub fn check(self, addr: Option<&str>) -> Answer<Vec<Check>> {
        let node = self.node.clone();
        let addr = addr.map(String::from);
        self.node.on_node(async move { Ok(into_checks(node.network_findings(addr.as_deref()).await)) })
    }

    /// Runs the production checklist.
    ///
    /// It checks that the mesh is closed, a policy is set, data is stored durably, the mesh survives the loss
    /// of a node, and listeners are protected. Any problems found by [`check`](Self::check) are appended.
    /// Takes up to about ten seconds.
    ///
    /// ```
    /// use macula::diagnostics::{Subject, Verdict};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let mut checks = node.operator().check_production().await?;
    /// checks.retain(|check| check.verdict == Verdict::Failure);
    /// let failed: Vec<Subject> = checks.iter().map(|check| check.subject).collect();
    /// assert!(failed.starts_with(&[Subject::Access, Subject::Rights, Subject::Data]), "{checks:?}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down.
    pub fn check_production(self) -> Answer<Vec<Check>> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let (deployment, network) = tokio::join!(node.deployment(), node.network_findings(None));
            let mut findings = production::evaluate_with_backup(&deployment, node.key_backup());
            #[cfg(feature = "coordination")]
            crate::coordination::copies::review(&node, &mut findings);
            findings.extend(network.into_iter().filter(Finding::is_problem));
            Ok(into_checks(findings))
        })
    }
}

pub(super) fn check_policies(
    members: &[Member],
    name_of: &dyn Fn(macula_proto::NodeId) -> String,
) -> CheckupFinding {
    let policy = |member: &Member| MemberPolicy {
        name: name_of(member.id()),
        fingerprint: tags::policy_of(&member.tags).map(String::from),
    };
    network::policies(&members.iter().map(policy).collect::<Vec<_>>())
}

pub(super) fn check_certificate(transport: &QuicTransport) -> CheckupFinding {
    let own_id = transport.local().id.to_string();
    let issued = transport.identity().certificate().filter(|certificate| certificate.issuer != own_id);
    network::certificate(&CertificateReport {
        warnings: transport.certificate_warnings(),
        refused_by_peers: transport.refused_by_peers(),
        issued: issued
            .map(|certificate| IssuedCertificate { issuer: certificate.issuer, until: certificate.until }),
        is_mesh_open: transport.authorities().is_empty(),
    })
}
