//! What a node says about itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_membership::{Member, Membership, TAGS_BYTES_MAX, TAGS_MAX, Tags};
use macula_transport::Transport;

use crate::Node;
use crate::authorization::Authorization;
use crate::config::{Config, ConfigError, Origin, Raw, Tag, rule};
use crate::core::Core;

/// The key that holds them.
const KEY: &str = "node.tags";

/// The tag that carries a node's [name](Node::names) to the others, where somebody chose one. No configured tag can be called so. Nodes
/// of version 0.1.0 pass it on like any other, and show it; this one shows it as a name alone.
pub const NAME_TAG: &str = "@name";

/// The tag that tells which policy is in force at a node, if it has one.
const POLICY_TAG: &str = "@policy";

/// What the tags begin with that are no configured ones.
const OWN: char = '@';

/// The name that is claimed by tags as they travel, if it is one that a node can have. Anybody can claim any name.
pub fn claimed_name(tags: &Tags) -> Option<&str> {
    tags.get(NAME_TAG).map(String::as_str).filter(|name| (rule::NODE_NAME.check)(name).is_ok())
}

/// Tags as they travel, without those that nobody configured: the [name](Node::names) of a node, and whether it keeps shared state.
pub fn configured_tags(tags: &Tags) -> Tags {
    tags.iter()
        .filter(|(key, _)| !key.starts_with(OWN))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// A member as applications see it: its name is none of its tags.
pub(crate) fn apart(mut member: Member) -> Member {
    if member.tags.keys().any(|key| key.starts_with(OWN)) {
        member.tags = Arc::new(configured_tags(&member.tags));
    }
    member
}

/// Most tags: as many as membership carries.
pub(crate) const COUNT_MAX: usize = TAGS_MAX;

/// Whether no name stands twice.
pub(crate) fn are_distinct(tags: &[Tag]) -> bool {
    tags.iter().map(|tag| &tag.name).collect::<BTreeSet<_>>().len() == tags.len()
}

/// Whether membership can carry them.
pub(crate) fn fit(tags: &[Tag]) -> bool {
    tags.iter().map(|tag| tag.name.len() + tag.value.len()).sum::<usize>() <= TAGS_BYTES_MAX
}

/// Its tags: small words such as a zone or a role, which every member sees beside its own.
impl Node {
    /// This node's tags, by name.
    pub fn tags(&self) -> Arc<Tags> {
        Arc::new(configured_tags(&self.inner.core.swim.local().tags))
    }

    /// Replaces its tags; the other members see the new ones within a few rounds of gossip. The same as setting
    /// `node.tags`.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] with the rule that they break: at most 32 tags, with at most 512 bytes of names and values
    /// in all, of the characters that [`Tag`] allows. Then nothing has changed.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").tag("zone", "eu-west").start().await?;
    /// assert_eq!(node.tags()["zone"], "eu-west");
    /// node.set_tags([("zone", "eu-north"), ("role", "edge")])?;
    /// assert_eq!(node.tags().len(), 2);
    /// assert!(node.set_tags([("zone", "x".repeat(600))]).is_err());
    /// # node.shutdown().await;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn set_tags<N, V>(&self, tags: impl IntoIterator<Item = (N, V)>) -> Result<(), ConfigError>
    where
        N: Into<String>,
        V: Into<String>,
    {
        let tags: Tags = tags.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        self.set_config(KEY, written(&tags)).map(drop)
    }

    /// Removes the tags of these names, then sets those, and leaves the others as they are. Concurrent changes do not
    /// undo each other.
    ///
    /// # Errors
    /// As for [`set_tags`](Self::set_tags).
    pub fn change_tags(&self, set: &Tags, remove: &[String]) -> Result<(), ConfigError> {
        let changed = self.change_config(KEY, |config| {
            let mut tags = read(&config.node.tags);
            tags.retain(|name, _| !remove.contains(name));
            tags.extend(set.clone());
            Raw::List(written(&tags))
        });
        changed.map(drop)
    }
}

/// Tells membership the configured tags, the node's name if somebody chose it, and whether it keeps shared state.
pub(crate) fn apply<T: Transport>(core: &Core<T>, config: &Config, keeper: Option<(&'static str, String)>) {
    let mut tags = said(config, keeper);
    if let Some(policy) = core.swim.local().tags.get(POLICY_TAG) {
        add(&mut tags, POLICY_TAG, policy.clone());
    }
    let told = core.swim.set_tags(tags);
    told.expect("the configuration has the limits of membership: a test compares them");
}

/// Tells membership which policy is in force here, now and later.
pub(crate) fn follow_policy<T: Transport>(core: &Core<T>, authorization: &Authorization) {
    let core = core.clone();
    authorization.tell(move |digest| say_policy(&core, digest));
}

/// Where the other tags leave no room for the policy's, the node seems to have none.
fn say_policy<T: Transport>(core: &Core<T>, digest: Option<[u8; 8]>) {
    let mut tags = Tags::clone(&core.swim.local().tags);
    tags.remove(POLICY_TAG);
    if let Some(digest) = digest {
        add(&mut tags, POLICY_TAG, format!("{:016x}", u64::from_be_bytes(digest)));
    }
    core.swim.set_tags(tags).expect("there are no more of them than there is room for");
}

/// Which policy is in force at a node with these tags, as they travel.
pub(crate) fn policy_of(tags: &Tags) -> Option<&str> {
    tags.get(POLICY_TAG).map(String::as_str)
}

/// Adds a tag if there is room for it, and says whether there is.
fn add(tags: &mut Tags, name: &str, value: String) -> bool {
    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len()).sum();
    let has_room = tags.len() < TAGS_MAX && bytes + name.len() + value.len() <= TAGS_BYTES_MAX;
    if has_room {
        tags.insert(name.into(), value);
    }
    has_room
}

/// What the others are told. Tags come before the name where there is no room for both.
fn said(config: &Config, keeper: Option<(&'static str, String)>) -> Tags {
    let mut tags = read(&config.node.tags);
    let is_chosen = config.entry("node.name").is_ok_and(|entry| entry.origin != Origin::Default);
    let name = &config.node.name;
    if is_chosen && !add(&mut tags, NAME_TAG, name.clone()) {
        tracing::info!(%name, "the tags leave no room for the node's name: other members see only its id");
    }
    if let Some((key, value)) = keeper
        && !add(&mut tags, key, value)
    {
        tracing::warn!(
            "the tags leave no room to say that this node keeps shared state: others will not ask it to"
        );
    }
    tags
}

fn read(tags: &[Tag]) -> Tags {
    tags.iter().map(|tag| (tag.name.clone(), tag.value.clone())).collect()
}

fn written(tags: &Tags) -> Vec<String> {
    tags.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, RawConfig};

    fn set(tags: &[String]) -> Result<usize, String> {
        let mut config = Config::default();
        let set = config.set(super::KEY, tags.to_vec()).map_err(|error| error.to_string());
        set.map(|_| config.node.tags.len())
    }

    #[test]
    fn the_limits_are_those_of_membership() {
        let of_bytes = |bytes: usize| vec![format!("k={}", "v".repeat(bytes - 1))];
        assert_eq!(set(&of_bytes(512)), Ok(1));
        let refusal = set(&of_bytes(513)).unwrap_err();
        assert!(refusal.ends_with("names and values must have at most 512 bytes in all"), "{refusal}");
        let many = |count: usize| (0..count).map(|n| format!("t{n}=v")).collect::<Vec<_>>();
        assert_eq!(set(&many(32)), Ok(32));
        let refusal = set(&many(33)).unwrap_err();
        assert!(refusal.contains("a list of 0 to 32") && refusal.ends_with("there are 33"), "{refusal}");
    }

    #[test]
    fn a_chosen_name_travels_with_the_tags_where_there_is_room() {
        let config = |tags: &[String]| {
            let raw = RawConfig::new().set("node.name", "edge-7");
            raw.set_list("node.tags", tags).build().unwrap()
        };
        assert_eq!(super::claimed_name(&super::said(&config(&["zone=a".into()]), None)), Some("edge-7"));
        let full = super::said(&config(&[format!("k={}", "v".repeat(505))]), None);
        assert_eq!((full.len(), super::claimed_name(&full)), (1, None));
        assert_eq!(super::said(&Config::default(), None), super::Tags::new(), "nobody chose `node`");
        let claimed =
            |name: &str| super::claimed_name(&[(super::NAME_TAG.into(), name.into())].into()).is_some();
        assert!(!claimed("\u{1b}[31m") && !claimed("") && !claimed("a b"));
    }

    #[test]
    fn a_name_stands_once() {
        let refusal = set(&["zone=a".into(), "role=b".into(), "zone=c".into()]).unwrap_err();
        assert!(refusal.ends_with("no name may be given twice"), "{refusal}");
    }
}
