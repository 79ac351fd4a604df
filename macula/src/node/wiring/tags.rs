//! Publishes the node's tags, including the reserved ones that carry its name, network, release and policy.

use macula_config::check;
use macula_membership::names::{NAME_TAG, VERSION_TAG, add_tag};
pub(crate) use macula_membership::names::{precedes_0_5, version_of};
use macula_membership::{Membership, SEGMENT_TAG, TIERS_TAG, Tags, tiers_tag};
use macula_proto::NETWORK_TAG;
use macula_proto::sort::CollectTree as _;

use crate::config::{Config, ConfigError, Machine, Origin, Tag};
use crate::node::core::Core;
use crate::node::wiring::NO_VOTE_TAG;
use crate::node::wiring::anchors::HOSTS_TAG;
use crate::node::wiring::authorization::Authorization;
use crate::node::wiring::scope::SCOPE_TAG;
use crate::node::wiring::segments;

pub(crate) const KEY: &str = "node.tags";

/// The name of a server whose machine has none.
const UNNAMED_SERVER: &str = "server";

/// The reserved tag that carries the digest of the node's policy, if it has one.
const POLICY_TAG: &str = "@policy";

/// The reserved tag with which a node behind a NAT says that it could be a replica of shared state.
pub(crate) const STANDBY_TAG: &str = "@standby";

/// The reserved tag that identifies the realm of the node's gateway. It is empty on other nodes.
pub(crate) const GATEWAY_TAG: &str = "@gw";

/// The reserved tag that identifies the realm in which a server keeps the wills of sites.
pub(crate) const WILLS_TAG: &str = "@wills";

/// The reserved tag with which a site counts the changes of its settings and users that no server has made.
pub(crate) const SETTINGS_TAG: &str = "@set";

/// Publishes the configured tags, the node's name and the tag that marks it as a replica of shared state.
pub(crate) fn apply(
    core: &Core,
    config: &Config,
    replica_tag: Option<(&'static str, String)>,
    has_data_dir: bool,
) {
    if !core.membership.supports_tags() {
        return;
    }
    let _changing = core.tags_lock.lock();
    let mut tags = published_tags(config, replica_tag);
    let current = core.membership.local().tags;
    let network = core.transport.as_quic().map(|quic| quic.watch_network().borrow().to_string());
    let kept = |name| (name, current.get(name).cloned());
    let version = core.transport.as_quic().map(|_| env!("CARGO_PKG_VERSION").to_owned());
    // Only the QUIC transport reports unanswered traffic.
    let tiers = core
        .transport
        .as_quic()
        .and(core.membership.as_swim())
        .map(|_| tiers_tag(config.membership.heartbeat_interval));
    let can_vote = cfg!(feature = "coordination") && config.platform.eligible && has_data_dir;
    let reserved = [
        (SCOPE_TAG, core.scope.as_ref().map(|scope| scope.tag.clone())),
        (NETWORK_TAG, network),
        (TIERS_TAG, tiers),
        kept(HOSTS_TAG),
        kept(POLICY_TAG),
        kept(STANDBY_TAG),
        (VERSION_TAG, version),
        kept(WILLS_TAG),
        kept(SEGMENT_TAG),
        kept(SETTINGS_TAG),
    ];
    for (name, value) in reserved {
        value.into_iter().for_each(|value| _ = add_tag(&mut tags, name, value));
    }
    let gateway =
        current.get(GATEWAY_TAG).cloned().or_else(|| core.transport.as_quic().map(|_| String::new()));
    gateway.into_iter().for_each(|value| _ = add_tag(&mut tags, GATEWAY_TAG, value));
    if let Some(member) = core.scope.as_ref().filter(|it| it.is_certified && !tags.contains_key(NAME_TAG)) {
        add_tag(&mut tags, NAME_TAG, member.scope.name().to_owned());
    }
    if !can_vote && core.scope.is_none() {
        add_tag(&mut tags, NO_VOTE_TAG, String::new());
    }
    set(core, tags);
}

/// Publishes the digest of the current policy and the segment that follows from it, and updates both when the policy changes.
pub(crate) fn follow_policy(core: &Core, authorization: &Authorization) {
    if !core.membership.supports_tags() {
        return;
    }
    let core = core.clone();
    // If the policy tag does not fit, the node appears to have no policy.
    authorization.on_change(move |digest, deployed| {
        let store = &core.peer_view.trust_store;
        store.set_policy(deployed);
        set_all_reserved(&core, [(POLICY_TAG, digest.map(policy_tag)), (SEGMENT_TAG, segments::tag(store))]);
    });
}

/// Publishes this node's segment after a change of its certificate or of `security.policy_from_mesh`.
pub(crate) fn update_segment(core: &Core) {
    if core.membership.supports_tags() {
        set_reserved(core, SEGMENT_TAG, segments::tag(&core.peer_view.trust_store));
    }
}

/// Sets or removes one reserved tag. It is left out if it does not fit.
pub(crate) fn set_reserved(core: &Core, name: &str, value: Option<String>) {
    set_all_reserved(core, [(name, value)]);
}

/// Like [`set_reserved`], for tags that other members must see change together.
pub(crate) fn set_all_reserved<const N: usize>(core: &Core, values: [(&str, Option<String>); N]) {
    let _changing = core.tags_lock.lock();
    let current = core.membership.local().tags;
    let mut tags = Tags::clone(&current);
    tags.retain(|name, _| values.iter().all(|(changed, _)| changed != name));
    for (name, value) in values {
        if let Some(value) = value {
            add_tag(&mut tags, name, value);
        }
    }
    if tags != *current {
        set(core, tags);
    }
}

/// Sets tags that are within the limits, so that only a custom membership can reject them.
fn set(core: &Core, tags: Tags) {
    if let Err(error) = core.membership.set_tags(tags) {
        tracing::warn!(%error, "the membership rejected this node's tags");
    }
}

/// Fails if `config` has tags that the node's membership cannot publish.
pub(crate) fn check_supported(core: &Core, config: &Config) -> Result<(), ConfigError> {
    if core.scope.is_some() && !core.membership.supports_tags() {
        return Err(check::invalid(config, "scope.enabled", &"the custom membership does not support tags"));
    }
    if config.node.tags.is_empty() || core.membership.supports_tags() {
        return Ok(());
    }
    Err(check::invalid(config, KEY, &"the custom membership does not support tags"))
}

/// Returns the form in which members publish a policy's digest.
pub(crate) fn policy_tag(digest: [u8; 8]) -> String {
    format!("{:016x}", u64::from_be_bytes(digest))
}

/// Returns the policy digest in a member's raw tags.
pub(crate) fn policy_of(tags: &Tags) -> Option<&str> {
    tags.get(POLICY_TAG).map(String::as_str)
}

/// Returns the tags to publish. Configured tags take priority over reserved ones if space runs out.
fn published_tags(config: &Config, replica_tag: Option<(&'static str, String)>) -> Tags {
    let mut tags = to_map(&config.node.tags);
    if let Some(name) = published_name(config)
        && !add_tag(&mut tags, NAME_TAG, name.clone())
    {
        tracing::info!(%name, "the tags leave no room for the node's name, so other members see only its id");
    }
    if let Some((key, value)) = replica_tag
        && !add_tag(&mut tags, key, value)
    {
        tracing::warn!(
            "the tags leave no room to advertise that this node stores shared state, so it will receive no replicas"
        );
    }
    tags
}

/// Returns the configured name. A server has to appear in alerts, so without one it is named after its machine.
pub(crate) fn published_name(config: &Config) -> Option<String> {
    if config.entry("node.name").is_ok_and(|entry| entry.origin != Origin::Default) {
        return Some(config.node.name.clone());
    }
    (config.fleet.monitor && !config.scope.enabled).then(|| {
        let host_name =
            Machine::read().host_name.filter(|name| name != "localhost" && *name != config.node.name);
        host_name.unwrap_or_else(|| UNNAMED_SERVER.into())
    })
}

pub(crate) fn to_map(tags: &[Tag]) -> Tags {
    tags.iter().map(|tag| (tag.name.clone(), tag.value.clone())).collect_tree()
}

#[cfg(test)]
mod tests {
    use macula_membership::names::claimed_name;

    use crate::config::{Config, RawConfig};

    #[test]
    fn configured_name_is_published_if_it_fits() {
        let config = |tags: &[String]| {
            let raw = RawConfig::new().set("node.name", "edge-7");
            raw.set_list("node.tags", tags).build().unwrap()
        };
        assert_eq!(claimed_name(&super::published_tags(&config(&["zone=a".into()]), None)), Some("edge-7"));
        let full = super::published_tags(&config(&[format!("k={}", "v".repeat(505))]), None);
        assert_eq!((full.len(), claimed_name(&full)), (1, None));
        assert_eq!(
            super::published_tags(&Config::default(), None),
            super::Tags::new(),
            "the default name is not published"
        );
        let claimed = |name: &str| claimed_name(&[(super::NAME_TAG.into(), name.into())].into()).is_some();
        assert!(!claimed("\u{1b}[31m") && !claimed("") && !claimed("a b"));
    }
}
