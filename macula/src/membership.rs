//! The members of a mesh, with their states, tags and names.
//!
//! Start with [`Node::members`](crate::Node::members) and
//! [`Node::member_events`](crate::Node::member_events).

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_diagnostics::text;
use macula_membership::Membership as _;
pub use macula_membership::names::{EventReceiver, NAME_TAG, claimed_name, configured_tags};
pub use macula_membership::{Event, EventError, Incarnation, Member, MemberState, Tags};
pub use macula_proto::Contact;
use macula_proto::NodeId;
pub use macula_transport::PeerInfo;

use crate::Operator;
use crate::config::{ConfigError, Raw};
use crate::node::wiring::tags::{KEY, to_map};

impl Operator<'_> {
    /// Returns the names of the members that have one (`node.name`), including gone members that this node
    /// still remembers. Each member chooses its own name: two may have the same, and a name proves nothing.
    ///
    /// A member that claims the name of a server or of another certified site appears under its own scope, or not at all.
    /// To show a member to a person, prefer its [label](crate::mesh::Mesh::label_of).
    pub fn names(self) -> BTreeMap<NodeId, Arc<str>> {
        let core = &self.node.inner.core;
        let mut names = core.names.all(&core.membership.members());
        names.retain(|id, name| core.naming.checked(id, name).map(|checked| *name = checked).is_some());
        names
    }

    /// Returns the [name](Self::names) of one member.
    pub fn name_of(self, id: &NodeId) -> Option<Arc<str>> {
        let core = &self.node.inner.core;
        core.naming.checked(id, &core.names.of(id)?)
    }

    /// Adds the [label](crate::mesh::Mesh::label_of) after each abbreviated node id in a message.
    ///
    /// Errors identify nodes by id, because the layers that raise them know no names. Pass an error's text
    /// through this method before showing it to a person, as the admin API and the gateway do.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().name("kitchen").listen("127.0.0.1:0").start().await?;
    /// let id = node.node_id().short();
    /// let message = node.operator().with_names(&format!("node {id} is busy"));
    /// assert_eq!(message, format!("node {id} (kitchen) is busy"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_names(self, message: &str) -> String {
        let mut names = None;
        text::with_names(message, |least| {
            let names = names.get_or_insert_with(|| self.mesh().labels());
            names.range(least..).next().map(|(id, name)| (*id, name.clone()))
        })
    }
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
    /// total, or if one is not a valid [`Tag`](crate::config::Tag). The tags are then unchanged.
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

fn to_strings(tags: &Tags) -> Vec<String> {
    tags.iter().map(|(name, value)| format!("{name}={value}")).collect()
}
