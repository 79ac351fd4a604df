//! Converts between the names that clients use and those of the mesh, which differ if the node has a [`Scope`].
//!
//! Sessions, queues, wills and the rights of users have local names, so they stay valid when a scope is switched on.
//! Names are converted wherever the gateway calls its node.

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::future::join_all;
use macula::pubsub::{
    FeedHandle, Group, Headers, Pattern, Payload, RetainedEntries, RetainedEntry, RetainedLookup, Scope,
    SubscribeError,
};
use macula::{Error, Message, Name, Node};
use macula_mqtt::topics;

use crate::hash::hash;

/// Header for the Response Topic, in MQTT syntax.
pub const RESPONSE_TOPIC: &str = "mqtt-response-topic";

/// The namespace of a gateway's clients. Cheap to clone.
#[derive(Clone)]
pub struct Namespace(Option<Arc<Scope>>);

impl Namespace {
    pub fn of(node: &Node) -> Self {
        Self(node.operator().scope().cloned())
    }

    /// Returns the mesh name of a topic or procedure. Fails if the prefix makes it too long.
    pub fn mesh_name<'a>(&self, local: &'a Name) -> Result<Cow<'a, Name>, Error> {
        match &self.0 {
            Some(scope) => Ok(Cow::Owned(scope.mesh_name(local)?)),
            None => Ok(Cow::Borrowed(local)),
        }
    }

    /// Like [`mesh_name`](Self::mesh_name), for bookkeeping about a topic. One that is too long is never published, and
    /// stays as it is.
    pub fn key<'a>(&self, local: &'a Name) -> Cow<'a, Name> {
        self.mesh_name(local).unwrap_or(Cow::Borrowed(local))
    }

    /// Returns one or more mesh patterns for a client's pattern.
    pub fn mesh_patterns(&self, local: &Pattern) -> Result<Vec<Pattern>, Error> {
        Ok(self.0.as_ref().map_or_else(|| Ok(vec![local.clone()]), |scope| scope.mesh_patterns(local))?)
    }

    /// Returns the queue group of a shared subscription, which no other scope has.
    pub fn mesh_group(&self, local: &Group) -> Group {
        let Some(scope) = &self.0 else { return local.clone() };
        // Publishers keep their backlogs by the group's name, so it must survive a renaming.
        let first_prefix = scope.reserved_prefixes().last().unwrap_or_else(|| scope.prefix());
        let digest = hash(&[first_prefix.as_str().as_bytes(), &[0], local.as_str().as_bytes()]);
        format!("shared.{digest:016x}").parse().expect("the name is valid")
    }

    /// Converts the topic and the Response Topic of a client's message.
    pub fn export(&self, topic: Name, payload: &mut Payload) -> Result<Name, Error> {
        let Some(scope) = &self.0 else { return Ok(topic) };
        rename_response_topic(&mut payload.headers, |topic| scope.mesh_name(topic).ok());
        Ok(scope.mesh_name(&topic)?)
    }

    /// Returns the local form of a mesh name or pattern.
    pub fn local<'a>(&self, mesh: &'a str) -> &'a str {
        self.0.as_ref().and_then(|scope| scope.local_stored_name(mesh)).unwrap_or(mesh)
    }

    /// Returns the local name of a topic or procedure. One without the prefix is shared, or dates from before the scope.
    pub fn local_name(&self, mesh: &Name) -> Name {
        let local = self.0.as_ref().and_then(|scope| scope.local_stored_name(mesh.as_str())?.parse().ok());
        local.unwrap_or_else(|| mesh.clone())
    }

    /// Returns whether a client's pattern matches a topic only by its prefix, which a shared rule's wildcards allow.
    pub fn matches_only_prefixed(&self, local: &Pattern, mesh: &Name) -> bool {
        self.0.is_some() && local.matches(mesh) && !local.matches(&self.local_name(mesh))
    }

    /// Converts the topic and the Response Topic of a message from the node.
    pub fn localize(&self, message: &mut Message) {
        if self.0.is_some() {
            let envelope = message.envelope_mut();
            envelope.topic = self.local_name(&envelope.topic);
            rename_response_topic(&mut envelope.headers, |topic| Some(self.local_name(topic)));
        }
    }

    /// Runs `operation` for each mesh pattern. Those that the node may not read are skipped, unless all are.
    pub async fn for_each_pattern<T, F: Future<Output = Result<T, Error>>>(
        &self,
        local: &Pattern,
        operation: impl FnMut(Pattern) -> F,
    ) -> Result<Vec<T>, Error> {
        let mut results = join_all(self.mesh_patterns(local)?.into_iter().map(operation)).await;
        if results.iter().any(Result::is_ok) {
            results.retain(|result| !matches!(result, Err(Error::Subscribe(SubscribeError::Forbidden(_)))));
        }
        results.into_iter().collect()
    }

    /// Like [`Node::retained_deferring`], with local names.
    pub async fn retained(
        &self,
        node: &Node,
        feed: &FeedHandle,
        local: &Pattern,
    ) -> Result<RetainedLookup, Error> {
        let look_up = |pattern: Pattern| node.retained_deferring(feed, node.realm(), pattern.as_str());
        if self.0.is_none() {
            return look_up(local.clone()).await;
        }
        let mut all = RetainedLookup::default();
        // Shared topics come first, so that they win over values from before they were shared.
        for found in self.for_each_pattern(local, look_up).await?.into_iter().rev() {
            all.values.extend(found.values);
            all.deferred.extend(found.deferred);
            all.failed += found.failed;
        }
        all.values.retain(|value| !self.matches_only_prefixed(local, &value.topic));
        all.deferred.retain(|value| !self.matches_only_prefixed(local, value.topic()));
        all.values.iter_mut().for_each(|value| self.localize(value));
        all.values.sort_by(|one, other| one.topic.cmp(&other.topic));
        all.values.dedup_by(|one, other| one.topic == other.topic);
        all.deferred.iter_mut().for_each(|value| value.rename(self.local_name(value.topic())));
        all.deferred.sort_by(|one, other| one.topic().cmp(other.topic()));
        all.deferred.dedup_by(|one, other| one.topic() == other.topic());
        Ok(all)
    }

    /// Like [`retained_entries`](macula::Operator::retained_entries), with local names. A failure makes the result
    /// incomplete.
    pub async fn retained_entries(&self, node: &Node, local: &Pattern) -> RetainedEntries {
        let look_up = |pattern: Pattern| node.operator().retained_entries(node.realm(), pattern.as_str());
        let mut all = RetainedEntries::default();
        let Ok(found) = self.for_each_pattern(local, look_up).await else { return all };
        all.is_complete = found.iter().all(|entries| entries.is_complete);
        for (topic, mut entry) in found.into_iter().flat_map(|entries| entries.by_topic) {
            if self.matches_only_prefixed(local, &topic) {
                continue;
            }
            let topic = self.local_name(&topic);
            match &mut entry {
                RetainedEntry::Value(value) => self.localize(value),
                RetainedEntry::Deferred(value) => value.rename(topic.clone()),
                RetainedEntry::Cleared(_) => {}
            }
            all.by_topic.insert(topic, entry);
        }
        all
    }
}

fn rename_response_topic(headers: &mut Headers, rename: impl FnOnce(&Name) -> Option<Name>) {
    let old = headers.get(RESPONSE_TOPIC).and_then(|topic| topics::name(str::from_utf8(topic).ok()?).ok());
    let Some(new) = old.as_ref().and_then(rename) else { return };
    let renamed = Payload::default().header(RESPONSE_TOPIC, topics::topic(new.as_str()));
    let others = headers.iter().filter(|(name, _)| *name != RESPONSE_TOPIC);
    *headers = others.fold(renamed, |payload, (name, value)| payload.header(name, value.clone())).headers;
}
