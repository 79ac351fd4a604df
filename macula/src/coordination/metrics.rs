//! Gauges that describe each realm's group.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::Node;
use crate::coordination::RealmStatus;

/// The label that identifies a group. Its cardinality is bounded by the configured realms.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RealmLabel {
    realm: String,
}

impl Node {
    /// Registers gauges with the current status of each group.
    pub(crate) fn register_groups(&self, registry: &mut Registry) {
        let groups: Vec<_> =
            self.operator().groups().into_iter().filter(|status| status.group.is_some()).collect();
        let mut add = |name: &str, help: &str, value: &dyn Fn(&RealmStatus) -> Option<u64>| {
            let levels = Family::<RealmLabel, Gauge>::default();
            for status in &groups {
                let Some(value) = value(status) else { continue };
                let value = i64::try_from(value).unwrap_or(i64::MAX);
                levels.get_or_create(&RealmLabel { realm: status.realm.to_string() }).set(value);
            }
            registry.register(name, help, levels);
        };
        let me = self.node_id();
        add("group_voters", "Voters of the group", &|status| Some(status.voters.len() as u64));
        add("group_voters_silent", "Voters that do not answer", &|status| Some(status.silent.len() as u64));
        add("group_has_leader", "Whether a leader is known: 1 or 0", &|status| {
            Some(status.leader.is_some().into())
        });
        add("group_leads", "Whether this node leads the group: 1 or 0", &|status| {
            Some(status.leader.is_some_and(|leader| leader.node == me).into())
        });
        add("group_term", "The group's term at this member; it grows when a leader is elected", &|status| {
            status.member.as_ref().map(|member| member.term)
        });
        add("group_applied", "Commands that this member has applied", &|status| {
            status.member.as_ref()?.applied
        });
        add("group_behind", "Commands in this member's log that it has not applied", &|status| {
            let member = status.member.as_ref()?;
            Some(member.last?.saturating_sub(member.applied.unwrap_or(0)))
        });
    }
}
