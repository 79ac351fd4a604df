//! The checks of a running node.

use macula_membership::{Member, Membership as _};
use macula_proto::NodeId;
use macula_transport::{CertificateWarning, QuicTransport, Target, Transport as _};

use super::checklist::checklist;
use super::meet::{MET_MAX, PeerReport, meet};
use super::{Check, Subject, door, judge};
#[cfg(feature = "coordination")]
use crate::health::GROUP;
use crate::health::{OF_MESH, worst};
use crate::{Answer, Node, Verdict, tags};

/// The software of this node, as others see it.
pub(super) const OWN_BUILD: &str = concat!("macula/", env!("CARGO_PKG_VERSION"));

/// How to get another certificate.
const CERTIFICATES: &str = "`macula_ctl cert show` says more. A new ticket gives the node another certificate: see docs/MESH.md, or \
                            docs/CERTIFICATES.md for an authority of your own";

impl Node {
    /// Looks for what keeps this node from its mesh, or soon will: certificate, names of seeds, UDP, clocks, versions, the directory, the
    /// groups of its realms. With an address, `host:port` or a domain, it also says what is in the way to the node there. It takes up to
    /// some ten seconds.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let checks = node.check(None).await?;
    /// assert!(checks.iter().all(|check| check.verdict < macula::Verdict::Failure), "{checks:?}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down.
    pub fn check(&self, addr: Option<&str>) -> Answer<Vec<Check>> {
        let node = self.clone();
        let addr = addr.map(String::from);
        self.on_node(async move { Ok(node.checks(addr.as_deref()).await) })
    }

    /// Goes through the production checklist: is the mesh closed, is there a policy, does the data last, does the mesh survive the loss of a
    /// node, are ports protected? Whatever [`check`](Self::check) finds wrong follows at the end. It takes up to some ten seconds.
    ///
    /// ```
    /// use macula::{Subject, Verdict};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let mut checks = node.check_production().await?;
    /// checks.retain(|check| check.verdict == Verdict::Failure);
    /// let failed: Vec<Subject> = checks.iter().map(|check| check.subject).collect();
    /// assert!(failed.starts_with(&[Subject::Access, Subject::Rights, Subject::Data]), "{checks:?}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down.
    pub fn check_production(&self) -> Answer<Vec<Check>> {
        let node = self.clone();
        self.on_node(async move {
            let (setup, usual) = tokio::join!(node.setup(), node.checks(None));
            let mut checks = checklist(&setup, &node.config());
            checks.extend(usual.into_iter().filter(|check| check.verdict > Verdict::Ok));
            Ok(checks)
        })
    }

    async fn checks(&self, addr: Option<&str>) -> Vec<Check> {
        let core = &self.inner.core;
        let presence = &self.inner.presence;
        let mut checks = vec![certificate(&core.transport), self.membership()];
        let seeds = presence.seeds.lock().entries().into_iter().map(|entry| entry.seed).collect();
        checks.extend(door::names(&presence.resolver, seeds).await);
        let mut met = Vec::new();
        if let Some(addr) = addr {
            let (found, behind) = door::knock(&core.transport, &presence.resolver, addr).await;
            checks.extend(found);
            met.extend(behind.map(|(_, met)| met));
        }
        met.extend(self.meet_members().await);
        checks.push(judge::udp(&met).unless_refused(&checks[0]));
        checks.extend(judge::advertised(core.transport.local_addr(), &core.transport.local().addrs));
        checks.extend(judge::mtu(&met));
        checks.extend(judge::clock(&met));
        let is_on = self.config().bootstrap.multicast;
        let nearby = &presence.nearby;
        checks.push(judge::multicast(is_on, nearby.failure(), nearby.heard(), presence.is_alone()));
        if let Ok(table) = core.directory.routing_table().await {
            let others = core.swim.members_len() - 1;
            checks.push(judge::buckets(table.len(), table.buckets.len(), others, self.config().routing.k));
        }
        checks.extend(self.quorum().await);
        checks.extend(judge::versions(&met, OWN_BUILD));
        let name = |id: NodeId| core.names.of(&id).map_or_else(|| id.short(), |name| name.to_string());
        checks.push(judge::policies(&policies(&core.swim.members(), name)));
        checks.insert(0, self.as_a_whole());
        checks
    }

    /// Some of the other members, drawn at random.
    async fn meet_members(&self) -> Vec<PeerReport> {
        let core = &self.inner.core;
        let me = self.node_id();
        let mut others: Vec<_> = core.swim.members().iter().map(Member::id).filter(|id| *id != me).collect();
        let first = rand::random::<u64>() as usize % others.len().max(1);
        others.rotate_left(first);
        let named = |id: NodeId| {
            (core.names.of(&id).map_or_else(|| id.short(), |name| name.to_string()), Target::Id(id))
        };
        meet(&core.transport, others.into_iter().take(MET_MAX).map(named).collect()).await
    }

    fn membership(&self) -> Check {
        if self.has_left() {
            let mend = "`macula_ctl join ADDR` takes it back in";
            return Check::failure(Subject::Mesh, "this node was told to leave its mesh", mend);
        }
        let members = self.members().len();
        let expected = self.config().platform.founders_expected;
        let through = self.bootstrap_targets().into_iter().find(|target| target.has_joined);
        match (members, self.join_failure()) {
            (2.., _) => {
                let through =
                    through.map(|target| format!(", joined through {} ({})", target.addr, target.origin));
                Check::ok(Subject::Mesh, format!("{members} members{}", through.unwrap_or_default()))
            }
            (_, Some(failure)) => {
                let mend = "`macula_ctl check ADDR` says what is in the way to a node";
                Check::failure(Subject::Mesh, format!("alone, though it has seeds: {failure}"), mend)
            }
            (_, None) if !self.inner.presence.has_arrived() => {
                let mend = "wait: it is trying its seeds. `macula_ctl check --wait 30s` does so";
                Check::failure(Subject::Mesh, "this node has not joined yet", mend)
            }
            (_, None) if expected > 1 => {
                let finding = format!("alone, though `platform.founders_expected` is {expected}");
                Check::failure(Subject::Mesh, finding, "start the other nodes, and let UDP pass between them")
            }
            (_, None) => {
                let mend = "fine for the first node. Else `macula_ctl join ADDR` joins a mesh, and `seeds add ADDR` keeps it in";
                Check::warning(Subject::Mesh, "no other member is known", mend)
            }
        }
    }

    #[cfg(feature = "coordination")]
    async fn quorum(&self) -> Option<Check> {
        // Else it may have heard some seconds ago who answers.
        let groups = self.inner.groups.layer.status_asked().await;
        let has_majority = groups.iter().all(crate::RealmStatus::has_majority);
        let checks = self.platform_checks();
        let Some(trouble) = worst(&checks) else {
            let group = checks.iter().find(|check| check.name == GROUP)?;
            return Some(Check::ok(Subject::Quorum, &*group.message));
        };
        let found = &*trouble.message;
        let mend = trouble.mend.as_deref().unwrap_or_default();
        Some(match trouble.verdict < Verdict::Failure && has_majority {
            true => Check::warning(Subject::Quorum, found, mend),
            false => Check::failure(Subject::Quorum, found, mend),
        })
    }

    #[cfg(not(feature = "coordination"))]
    async fn quorum(&self) -> Option<Check> {
        std::future::ready(None).await
    }

    /// Its health, as far as no other check is about it.
    fn as_a_whole(&self) -> Check {
        let mut checks = self.health_checks();
        checks.retain(|check| !OF_MESH.contains(&check.name));
        let Some(trouble) = worst(&checks) else { return Check::ok(Subject::Node, "its tasks run") };
        let found = &*trouble.message;
        let mend = trouble.mend.as_deref().unwrap_or_default();
        match trouble.verdict {
            Verdict::Failure => Check::failure(Subject::Node, found, mend),
            Verdict::Warning | Verdict::Ok => Check::warning(Subject::Node, found, mend),
        }
    }
}

/// Who has which policy.
pub(super) fn policies(members: &[Member], name: impl Fn(NodeId) -> String) -> Vec<(String, Option<String>)> {
    let policy = |member: &Member| tags::policy_of(&member.tags).map(String::from);
    members.iter().map(|member| (name(member.id()), policy(member))).collect()
}

/// What peers make of the certificate that this transport shows.
pub(super) fn certificate(transport: &QuicTransport) -> Check {
    let warnings = transport.certificate_warnings();
    let subject = Subject::Certificate;
    let is_refusal = |warning: &&CertificateWarning| matches!(warning, CertificateWarning::Refused { .. });
    if let Some(refused) = warnings.iter().find(is_refusal).cloned().or(transport.refused_by_peers()) {
        return Check::failure(subject, refused.to_string(), CERTIFICATES);
    }
    if let Some(warning) = warnings.first() {
        return Check::warning(subject, warning.to_string(), CERTIFICATES);
    }
    let shown =
        transport.identity().certificate().filter(|shown| shown.issuer != transport.local().id.to_string());
    let signed = shown.map(|shown| format!("signed by `{}`, valid until {}", shown.issuer, shown.until));
    let signed = signed.unwrap_or("self-signed".into());
    Check::ok(
        subject,
        match transport.authorities().is_empty() {
            true => format!("{signed}; this node believes anyone who proves a key, so the mesh is open"),
            false => signed,
        },
    )
}
