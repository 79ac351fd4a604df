//! The node's tags, including the reserved ones that carry its name and policy digest.

use std::sync::Arc;

use macula_config::is_valid_node_name;
use macula_membership::{Member, Membership, TAGS_BYTES_MAX, TAGS_MAX, Tags};

use crate::Operator;
use crate::authorization::Authorization;
use crate::config::{Config, ConfigError, Origin, Raw, Tag};
use crate::node::core::Core;

const KEY: &str = "node.tags";

/// The reserved tag that carries a node's [name](Operator::names), if one was configured.
///
/// It cannot collide with a configured tag. Nodes of version 0.1.0 forward and display it as an ordinary tag.
pub const NAME_TAG: &str = "@name";

/// The reserved tag that carries the digest of the node's policy, if it has one.
const POLICY_TAG: &str = "@policy";

/// Prefix of reserved tags. It is not allowed in the names of configured tags.
const RESERVED_PREFIX: char = '@';

/// Returns the node name in a member's raw tags, if it is valid. Names are not authenticated.
pub fn claimed_name(tags: &Tags) -> Option<&str> {
    tags.get(NAME_TAG).map(String::as_str).filter(|name| is_valid_node_name(name))
}

/// Returns a member's raw tags without the reserved ones, such as its [name](Operator::names).
pub fn configured_tags(tags: &Tags) -> Tags {
    tags.iter()
        .filter(|(key, _)| !key.starts_with(RESERVED_PREFIX))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Removes the reserved tags from a member before it is shown to the application.
pub(crate) fn without_reserved_tags(mut member: Member) -> Member {
    if member.tags.keys().any(|key| key.starts_with(RESERVED_PREFIX)) {
        member.tags = Arc::new(configured_tags(&member.tags));
    }
    member
}

/// Tags: labels such as a zone or a role, which are visible to all members.
impl Operator<'_> {
    /// Returns this node's tags.
    pub fn tags(self) -> Arc<Tags> {
        Arc::new(configured_tags(&self.node.inner.core.membership.local().tags))
    }

    /// Replaces this node's tags, which is equivalent to setting `node.tags`. Other members see the change
    /// within a few gossip rounds.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if there are more than 32 tags, if names and values exceed 512 bytes in
    /// total, or if one is not a valid [`Tag`]. The tags are then unchanged.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").tag("zone", "eu-west").start().await?;
    /// assert_eq!(node.operator().tags()["zone"], "eu-west");
    /// node.operator().set_tags([("zone", "eu-north"), ("role", "edge")])?;
    /// assert_eq!(node.operator().tags().len(), 2);
    /// assert!(node.operator().set_tags([("zone", "x".repeat(600))]).is_err());
    /// # node.shutdown().await;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_tags<N, V>(self, tags: impl IntoIterator<Item = (N, V)>) -> Result<(), ConfigError>
    where
        N: Into<String>,
        V: Into<String>,
    {
        let tags: Tags = tags.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        self.set_config(KEY, to_strings(&tags)).map(drop)
    }

    /// Atomically removes the tags named in `remove` and then sets those in `set`. Other tags are unchanged.
    ///
    /// # Errors
    /// As for [`set_tags`](Self::set_tags).
    pub fn change_tags(self, set: &Tags, remove: &[String]) -> Result<(), ConfigError> {
        let changed = self.node.change_config(KEY, |config| {
            let mut tags = to_map(&config.node.tags);
            tags.retain(|name, _| !remove.contains(name));
            tags.extend(set.clone());
            Raw::List(to_strings(&tags))
        });
        changed.map(drop)
    }
}

/// Publishes the configured tags, the node's name and the tag that marks it as a replica of shared state.
pub(crate) fn apply(core: &Core, config: &Config, replica_tag: Option<(&'static str, String)>) {
    if !core.membership.supports_tags() {
        return;
    }
    let mut tags = published_tags(config, replica_tag);
    if let Some(policy) = core.membership.local().tags.get(POLICY_TAG) {
        add(&mut tags, POLICY_TAG, policy.clone());
    }
    set(core, tags);
}

/// Publishes the digest of the current policy, and updates it when the policy changes.
pub(crate) fn follow_policy(core: &Core, authorization: &Authorization) {
    if !core.membership.supports_tags() {
        return;
    }
    let core = core.clone();
    authorization.on_change(move |digest| publish_policy(&core, digest));
}

/// If the policy tag does not fit, the node appears to have no policy.
fn publish_policy(core: &Core, digest: Option<[u8; 8]>) {
    let mut tags = Tags::clone(&core.membership.local().tags);
    tags.remove(POLICY_TAG);
    if let Some(digest) = digest {
        add(&mut tags, POLICY_TAG, format!("{:016x}", u64::from_be_bytes(digest)));
    }
    set(core, tags);
}

/// Sets tags that are within the limits, so that only a custom membership can reject them.
fn set(core: &Core, tags: Tags) {
    if let Err(error) = core.membership.set_tags(tags) {
        tracing::warn!(%error, "the membership rejected this node's tags");
    }
}

/// Fails if `config` has tags that the node's membership cannot publish.
pub(crate) fn check_supported(core: &Core, config: &Config) -> Result<(), ConfigError> {
    if config.node.tags.is_empty() || core.membership.supports_tags() {
        return Ok(());
    }
    Err(crate::config::check::invalid(config, KEY, &"the custom membership does not support tags"))
}

/// Returns the policy digest in a member's raw tags.
pub(crate) fn policy_of(tags: &Tags) -> Option<&str> {
    tags.get(POLICY_TAG).map(String::as_str)
}

/// Adds a tag if it fits within the membership limits, and returns whether it did.
fn add(tags: &mut Tags, name: &str, value: String) -> bool {
    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len()).sum();
    let has_room = tags.len() < TAGS_MAX && bytes + name.len() + value.len() <= TAGS_BYTES_MAX;
    if has_room {
        tags.insert(name.into(), value);
    }
    has_room
}

/// Returns the tags to publish. Configured tags take priority over reserved ones if space runs out.
fn published_tags(config: &Config, replica_tag: Option<(&'static str, String)>) -> Tags {
    let mut tags = to_map(&config.node.tags);
    let is_chosen = config.entry("node.name").is_ok_and(|entry| entry.origin != Origin::Default);
    let name = &config.node.name;
    if is_chosen && !add(&mut tags, NAME_TAG, name.clone()) {
        tracing::info!(%name, "the tags leave no room for the node's name, so other members see only its id");
    }
    if let Some((key, value)) = replica_tag
        && !add(&mut tags, key, value)
    {
        tracing::warn!(
            "the tags leave no room to advertise that this node stores shared state, so it will receive no replicas"
        );
    }
    tags
}

fn to_map(tags: &[Tag]) -> Tags {
    tags.iter().map(|tag| (tag.name.clone(), tag.value.clone())).collect()
}

fn to_strings(tags: &Tags) -> Vec<String> {
    tags.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, RawConfig};

    #[test]
    fn configured_name_is_published_if_it_fits() {
        let config = |tags: &[String]| {
            let raw = RawConfig::new().set("node.name", "edge-7");
            raw.set_list("node.tags", tags).build().unwrap()
        };
        assert_eq!(
            super::claimed_name(&super::published_tags(&config(&["zone=a".into()]), None)),
            Some("edge-7")
        );
        let full = super::published_tags(&config(&[format!("k={}", "v".repeat(505))]), None);
        assert_eq!((full.len(), super::claimed_name(&full)), (1, None));
        assert_eq!(
            super::published_tags(&Config::default(), None),
            super::Tags::new(),
            "the default name is not published"
        );
        let claimed =
            |name: &str| super::claimed_name(&[(super::NAME_TAG.into(), name.into())].into()).is_some();
        assert!(!claimed("\u{1b}[31m") && !claimed("") && !claimed("a b"));
    }
}
