//! Network checks that run before a node joins.

use std::collections::BTreeSet;

use macula_diagnostics::checkup::network;
use macula_diagnostics::probe::peer::probe_all;
use macula_proto::Ed25519Verifier;
use macula_transport::Target;

use super::node::{LOCAL_BUILD, check_certificate, check_policies};
use super::{Check, Subject, into_checks, resolve};
use crate::diagnostics::MeshInspector;
use crate::node::wiring::multicast::query_local_network;

impl MeshInspector {
    /// Looks for problems that would keep a node on this machine, with this configuration, from joining a
    /// mesh.
    ///
    /// `addr` is the `host:port` of a member, or a domain with SRV records.
    ///
    /// ```
    /// use macula::diagnostics::{MeshInspector, Verdict};
    /// use macula::{Config, Node};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = Node::builder().listen("127.0.0.1:0").realm("factory").start().await?;
    /// let inspector = MeshInspector::new(&Config::default())?;
    /// let checks = inspector.check(&node.listen_addrs()[0].to_string()).await;
    /// let failed = checks.iter().find(|check| check.verdict == Verdict::Failure).unwrap();
    /// assert_eq!(failed.subject.name(), "realm");
    /// inspector.leave().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check(&self, addr: &str) -> Vec<Check> {
        // Check the certificate before connecting, so that a refusal is not reported twice.
        let mut findings = vec![check_certificate(&self.transport)];
        let probed = resolve::probe_address(&self.transport, &self.resolver, addr, &mut findings).await;
        let Some((seed, seed_report)) = probed else {
            // Omit a passed certificate check, since no peer has confirmed it.
            findings.retain(|finding| finding.is_problem() || finding.subject == Subject::Dns);
            return into_checks(findings);
        };

        let members = macula_membership::fetch_members(&self.transport, seed, &Ed25519Verifier)
            .await
            .unwrap_or_default();
        members.iter().for_each(|member| self.names.learn(member));
        let name_of =
            |id: macula_proto::NodeId| self.name_of(&id).map_or_else(|| id.short(), |name| name.to_string());
        // Private members are reached through relays, so it is normal that they cannot be dialled.
        let dialable =
            members.iter().filter(|member| !member.network().is_some_and(|info| info.is_private()));
        let others = dialable
            .filter(|member| member.id() != seed)
            .map(|member| (name_of(member.id()), Target::Contact((*member.contact).clone())));
        let mut reports = vec![seed_report];
        reports.extend(probe_all(&self.transport, others.collect()).await);

        findings.push(network::note_tunnels(network::udp(&reports), self.transport.network().is_udp_blocked));
        findings.extend(network::mtu(&reports));
        findings.extend(network::clock(&reports));
        findings.extend(network::versions(&reports, LOCAL_BUILD));
        findings.push(check_policies(&members, &name_of));
        if self.config.bootstrap.multicast {
            let responders = query_local_network(&self.config, &self.transport.authorities()).await;
            findings.push(network::multicast_query(responders.as_ref().map(BTreeSet::len)));
        }
        into_checks(findings)
    }
}
