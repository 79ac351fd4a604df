//! Predicts what a policy would stop, before it is deployed.

mod services;
mod sessions;
mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula_membership::Membership as _;
use macula_proto::sort::CollectTree as _;
use macula_proto::spelling::{canonical, readable};
use macula_proto::{AllowAll, Events, NodeId, Realm};
use macula_trust::policy::NodeGate;

pub use self::sessions::SessionEffects;
use super::{Policy, Principal, Right};
use crate::Operator;
use crate::node::wiring::scope::ScopeTag;
use crate::node::wiring::tags;
use crate::plugin::{self, OBJECT_PREFIX, PluginInfo};

/// Maximum number of nodes, users or procedures that one warning names.
const NAMED_MAX: usize = 5;

/// The effects of a policy that is not in force yet.
impl Operator<'_> {
    /// Returns a description of each way in which `policy` would stop messages that flow now: a capture or durable
    /// subscription that it forbids, or a scope or the clients of gateways that it leaves without rights.
    pub fn disruptions(self, policy: &Policy) -> Vec<String> {
        let inner = &self.node.inner;
        let preview = Preview::new(self, policy);
        let mut found = subscriptions::effects(self.node, &preview.gate, policy).stopped;
        #[cfg(feature = "coordination")]
        found.extend(super::voters::losses(self.node, &preview.gate).fatal);
        let users = policy.principals().cloned().chain([Principal::User("any".into())]);
        let mut clients = users.filter_map(|user| user.with_client("any"));
        let has_rights = |client: Principal| {
            [Right::Publish, Right::Subscribe]
                .into_iter()
                .any(|right| preview.allows_some(&client, &self.node.realm(), right, "#"))
        };
        let members = inner.core.membership.members();
        for (member, tag) in members.iter().filter_map(|member| Some((member, ScopeTag::of(member)?))) {
            let (prefix, realm) = tag.identity.split_once('@').unwrap_or((tag.identity, ""));
            let realm = Realm::from_wire(realm).unwrap_or_default();
            if !preview.allows_some(
                &Principal::Node(member.id()),
                &realm,
                Right::Publish,
                &format!("{prefix}.#"),
            ) {
                found.push(format!(
                    "node {} needs `publish` for its scope `{prefix}.#`; `{{scope}}` applies only if it has joined with a \
                     ticket from `invite --scope`",
                    member.id().short()
                ));
            }
        }
        let has_gateway =
            members.iter().any(|it| it.tags.get(tags::GATEWAY_TAG).is_some_and(|tag| !tag.is_empty()));
        if has_gateway && !clients.any(has_rights) {
            found.push(
                "the clients of gateways need `publish` or `subscribe`, as in a section `[all_users]`".into(),
            );
        }
        found
    }

    /// Returns a warning for each of `plugins` that `policy` would stop on any node, for the procedures and gateway users
    /// of this node that it would stop, and for each durable subscription that it would leave only some topics.
    /// [`PluginHost::list`](plugin::PluginHost::list) returns the mesh's plugins.
    pub fn policy_warnings(self, policy: &Policy, plugins: &[PluginInfo]) -> Vec<String> {
        let preview = Preview::new(self, policy);
        let mut warnings: Vec<String> = plugins.iter().flat_map(|plugin| preview.plugin(plugin)).collect();
        warnings.extend(preview.plugin_updates(plugins));
        warnings.extend(preview.procedures());
        warnings.extend(preview.users());
        warnings.extend(preview.services());
        #[cfg(feature = "coordination")]
        warnings.extend(super::voters::losses(self.node, &preview.gate).survivable);
        let narrowed = subscriptions::effects(self.node, &preview.gate, policy).narrowed;
        warnings.extend(narrowed.iter().map(|warning| self.with_names(warning)));
        warnings
    }
}

/// A policy, combined with the certificates that this node knows.
struct Preview<'a> {
    operator: Operator<'a>,
    gate: NodeGate,
    /// The node's first realm, in which plugins and gateway clients act.
    realm: Realm,
}

impl<'a> Preview<'a> {
    fn new(operator: Operator<'a>, policy: &Policy) -> Self {
        let statuses = Arc::new(operator.node.inner.trust_store.clone());
        let gate = NodeGate::new(statuses, Arc::new(AllowAll), Events::default());
        Self { operator, gate: gate.with_policy(policy.clone().into_inner()), realm: operator.node.realm() }
    }

    /// Names the sites whose release would miss a `deny_connect` rule.
    fn services(&self) -> Option<String> {
        let mut callers = Vec::new();
        let mut names = BTreeSet::new();
        for (id, entry) in self.operator.node.inner.sites.updated().entries() {
            callers.push(*id);
            if entry.sighting.version.as_ref().is_some_and(|it| it.starts_with("0.3.")) {
                names.extend(entry.sighting.name.clone());
            }
        }
        services::retain_escaping(&mut names, &self.gate, &self.realm, callers);
        (!names.is_empty()).then(|| {
            format!(
                "`deny_connect` would not apply at {}, because release 0.3.0 splits a site's name at its dots: upgrade \
                 there, or write `#` for the site, as in `#.ssh`",
                listed(&names)
            )
        })
    }

    fn allows_some(&self, who: &Principal, realm: &Realm, right: Right, pattern: &str) -> bool {
        !self.gate.allowed_parts(who, realm, right, pattern).is_empty()
    }

    /// Describes the rights that the plugin's user would lack, and those that its nodes would.
    fn plugin(&self, plugin: &PluginInfo) -> Vec<String> {
        let name = &plugin.name;
        let mut warnings = Vec::new();
        if let Some((effect, rule)) = self.effect_on(plugin, &plugin::principal(name)) {
            warnings.push(format!("plugin `{name}` would {effect}: `[user.\"plugin:{name}\"]` lacks {rule}"));
        }
        let mut nodes_by_effect = BTreeMap::<_, BTreeSet<String>>::new();
        for (id, label) in self.nodes_of(plugin) {
            if let Some(effect) = self.effect_on(plugin, &Principal::Node(id)) {
                nodes_by_effect.entry(effect).or_default().insert(label);
            }
        }
        for ((effect, rule), nodes) in nodes_by_effect {
            warnings
                .push(format!("plugin `{name}` would {effect} on {}: the node lacks {rule}", listed(&nodes)));
        }
        warnings
    }

    /// Returns the worst effect that the rights of `who` would have on a plugin, and the rule that prevents it.
    fn effect_on(&self, plugin: &PluginInfo, who: &Principal) -> Option<(&'static str, String)> {
        let spec = &plugin.spec;
        let allows = |right: Right, pattern: &str| self.allows_some(who, &self.realm, right, pattern);
        if let Some((right, pattern)) = spec.missing_right(allows) {
            return Some(("stop", rule(right, &pattern)));
        }
        let objects = format!("{OBJECT_PREFIX}#");
        if spec.single
            && matches!(who, Principal::Node(_))
            && let Some(right) =
                [Right::Elect, Right::Log].into_iter().find(|right| !allows(*right, &objects))
        {
            return Some(("stop", rule(right, &objects)));
        }
        // The topics of the outputs are unknown. Validators and procedures are useful without any.
        if (!spec.on.is_empty() || spec.every_ms.is_some()) && !allows(Right::Publish, "#") {
            return Some(("lose its outputs", "`publish`".into()));
        }
        let errors = canonical(spec.errors.as_deref()?);
        (!allows(Right::Publish, &errors))
            .then(|| ("lose its failed messages", rule(Right::Publish, &errors)))
    }

    /// Returns the nodes that are assigned the plugin, each with its name and short id.
    fn nodes_of(&self, plugin: &PluginInfo) -> Vec<(NodeId, String)> {
        let nodes = plugin.nodes.iter().filter_map(|(id, status)| {
            let id: NodeId = id.parse().ok()?;
            Some((id, format!("{} ({})", status.node_name.escape_debug(), id.short())))
        });
        nodes.filter(|(id, _)| !self.operator.mesh().is_revoked(id)).collect()
    }

    /// Describes the nodes that would lose access to the shared objects through which plugins travel.
    fn plugin_updates(&self, plugins: &[PluginInfo]) -> Option<String> {
        let objects = format!("{OBJECT_PREFIX}#");
        let nodes = plugins.iter().filter(|plugin| plugin.mesh_wide).flat_map(|plugin| self.nodes_of(plugin));
        let cut_off: BTreeSet<String> = nodes
            .filter(|(id, _)| !self.allows_some(&Principal::Node(*id), &self.realm, Right::State, &objects))
            .map(|(_, label)| label)
            .collect_tree();
        (!cut_off.is_empty()).then(|| {
            let rule = rule(Right::State, &objects);
            format!("plugins could not be updated or removed on {}: the node lacks {rule}", listed(&cut_off))
        })
    }

    /// Describes the procedures that this node could no longer serve.
    fn procedures(&self) -> Option<String> {
        let node = Principal::Node(self.operator.node.node_id());
        let registrations = self.operator.registrations();
        let forbidden: BTreeSet<String> = registrations
            .iter()
            .filter(|it| !self.allows_some(&node, &it.realm, Right::Register, it.procedure.as_str()))
            .map(|it| readable(it.procedure.as_str()))
            .filter(|procedure| !procedure.starts_with('$'))
            .map(|procedure| format!("`{procedure}`"))
            .collect_tree();
        (!forbidden.is_empty())
            .then(|| format!("this node would stop serving {}: it lacks `register`", listed(&forbidden)))
    }

    /// Describes the users whose clients at this node's gateway would have no rights.
    fn users(&self) -> Option<String> {
        let mut users = BTreeSet::new();
        for client in self.operator.gateway()?.clients() {
            let user = Principal::User(client.user.clone());
            let who = user.clone().with_client(&client.client).unwrap_or(user);
            if !Right::KNOWN.iter().copied().any(|right| self.allows_some(&who, &self.realm, right, "#")) {
                users.insert(format!("`{}`", client.user.escape_debug()));
            }
        }
        (!users.is_empty())
            .then(|| format!("these users of this node's gateway would have no rights: {}", listed(&users)))
    }
}

/// Formats a line of a policy.
fn rule(right: Right, pattern: &str) -> String {
    format!("`{} = [\"{}\"]`", right.key(), readable(pattern))
}

fn listed(names: &BTreeSet<String>) -> String {
    let named = names.iter().take(NAMED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
