//! Collects the facts for the production checklist.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use macula_diagnostics::checkup::production::{
    AnonymousAccess, Deployment, GatewayFacts, GatewayListener, KeyBackup, Renewal, count_machines,
    count_seed_nodes,
};
use macula_diagnostics::probe::{descriptors, host};
use macula_proto::sort::CollectTree as _;
use macula_trust::MeshFiles;

use super::resolve::resolve_all;
use crate::authorization::{Principal, Right};
use crate::bootstrap::SeedOrigin;
use crate::config::{Anonymous, Config, ListenerSetting, Origin};
use crate::{Member, Node};

impl Node {
    pub(super) async fn deployment(&self) -> Deployment {
        let seeds = self.operator().seeds().into_iter().map(|entry| entry.seed).collect();
        let seed_addrs = resolve_all(&self.inner.discovery.resolver, seeds).await;
        let mut own_addrs = self.operator().contact().addrs;
        own_addrs.extend(self.listen_addrs());
        let anonymous: Principal = "user:anonymous".parse().expect("the literal is a valid principal");
        let config = self.operator().config();
        let members = self.members();
        let quic = self.inner.core.transport.as_quic();
        Deployment {
            is_closed: quic.is_some_and(|quic| !quic.authorities().is_empty())
                || self.inner.discovery.enrolment_wait().is_some(),
            policy_rules: self.operator().policy().policy.map(|policy| policy.len()),
            anonymous_may_publish: self
                .operator()
                .realms()
                .iter()
                .any(|realm| self.operator().allows(&anonymous, realm, Right::Publish, "#")),
            renewal: self.renewal(&members),
            disk: self.operator().data_dir().map(host::data_disk),
            groups: self.voters(),
            voters_wanted: config.platform.voters,
            machines: self.machines(&members),
            seeds: count_seed_nodes(&seed_addrs, &own_addrs),
            has_multicast: config.bootstrap.multicast,
            gateway: self.gateway_facts(&config),
            admin_addr: config.admin.http,
            has_admin_certificate: config.admin.https_cert_file.is_some(),
            files_max: descriptors::limit(),
            buffer_bytes: quic.and_then(|quic| host::udp_buffer_bytes(quic.local_addr()).ok()),
            unsaved_keys: self.unsaved_keys(),
        }
    }

    pub(super) fn key_backup(&self) -> KeyBackup {
        match self.operator().data_dir().and_then(|data| MeshFiles::of(data).is_key_backed_up()) {
            Some(true) => KeyBackup::Taken,
            Some(false) => KeyBackup::Missing,
            None => KeyBackup::Unknown,
        }
    }

    /// Counts the machines of each site separately, because sites often use the same private addresses.
    fn machines(&self, members: &[Member]) -> usize {
        let networks = self.operator().member_networks();
        let mut by_site: BTreeMap<Option<IpAddr>, Vec<&Member>> = BTreeMap::new();
        for member in members {
            by_site.entry(networks.get(&member.id()).and_then(|it| it.site)).or_default().push(member);
        }
        by_site.values().map(|site| count_machines(site.iter().map(|it| it.contact.addrs.as_slice()))).sum()
    }

    fn gateway_facts(&self, config: &Config) -> GatewayFacts {
        let open = self.operator().gateway().map(|gateway| gateway.open()).unwrap_or_default();
        let anonymous = match config.gateway.anonymous {
            Anonymous::Never => AnonymousAccess::Never,
            Anonymous::Local => AnonymousAccess::Local,
            // Assume the worst for any mode that the checklist does not know.
            _ => AnonymousAccess::Always,
        };
        let is_open = |listener: &ListenerSetting| open.iter().any(|open| open.key == listener.key);
        let describe = |listener: ListenerSetting| GatewayListener {
            key: listener.key,
            addr: listener.addr,
            is_encrypted: listener.kind.requires_tls(),
            anonymous: match listener.methods {
                None => anonymous,
                Some(methods) if methods.anonymous && !methods.require_certificate => AnonymousAccess::Always,
                Some(_) => AnonymousAccess::Never,
            },
        };
        GatewayFacts {
            listeners: config.gateway.all_listeners().into_iter().filter(is_open).map(describe).collect(),
            has_certificate: config.gateway.cert_file.is_some(),
            has_local_proxy: has_local_proxy(config),
            clients_max: config.gateway.clients_max as u64,
        }
    }

    fn renewal(&self, members: &[Member]) -> Option<Renewal> {
        let until = self.operator().mesh().certificate()?.until;
        if self.operator().config().quic.cert_file.is_some() {
            return Some(Renewal::ByOperator { until });
        }
        let mesh = self.operator().mesh().info()?;
        let others = members.iter().filter(|member| mesh.holders.contains(&member.id())).count();
        Some(Renewal::ByMesh {
            until,
            holders: others + usize::from(mesh.holds_key),
            is_locked: mesh.is_locked,
        })
    }

    #[cfg(feature = "coordination")]
    fn voters(&self) -> Vec<(String, usize)> {
        let groups = self.operator().groups().into_iter().filter(|status| status.group.is_some());
        groups.map(|status| (status.realm.to_string(), status.voters.len())).collect()
    }

    #[cfg(not(feature = "coordination"))]
    const fn voters(&self) -> Vec<(String, usize)> {
        Vec::new()
    }

    fn unsaved_keys(&self) -> Vec<&'static str> {
        let changed =
            self.operator().config_entries().into_iter().filter(|entry| entry.origin == Origin::Runtime);
        let has_added_seeds = self.operator().seeds().iter().any(|entry| entry.origin == SeedOrigin::Runtime);
        let keys = changed.map(|entry| entry.key.name).chain(has_added_seeds.then_some("bootstrap.seeds"));
        keys.collect_tree::<BTreeSet<&str>>().into_iter().collect()
    }
}

/// Returns whether a proxy on this machine is trusted.
fn has_local_proxy(config: &Config) -> bool {
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    config.security.trusted_proxies.iter().any(|proxy| loopback.iter().any(|ip| proxy.contains(*ip)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RawConfig;

    #[test]
    fn only_loopback_proxy_counts_as_local() {
        assert!(!has_local_proxy(&Config::default()));
        for (proxy, is_local) in [("127.0.0.0/8", true), ("192.0.2.1", false)] {
            let config = RawConfig::new().set("security.trusted_proxies", proxy).build().unwrap();
            assert_eq!(has_local_proxy(&config), is_local, "{proxy}");
        }
    }
}
