//! Opens the node's [`Scope`], and recognizes its other members.
//!
//! A member is a node that claims the same scope, and whose certificate names the same scope as this node's, or none if
//! this node's does not. It stays one while it is absent, so that its messages are stored, and while only one of the two
//! has taken the new name of their site.

mod members;
mod migration;
mod saved;
mod tag;

use std::sync::Arc;

use macula_config::check;
use macula_dht::MirroredDirectory;
use macula_membership::Member;
use macula_proto::{Contact, Frame, Gate, NodeId};
pub(crate) use macula_pubsub::NOT_IMPORTED;
use macula_pubsub::{Scope, ScopeGate};
use macula_transport::{AnyRx, AnyTx, Claims, Identity};
use macula_trust::gossip::TrustStore;
use macula_trust::policy::{certified_scope, is_renamed, site_names};
use macula_trust::{NodeStatus, StatusSource};

use self::saved::ScopeFile;
pub(crate) use self::tag::{SCOPE_TAG, ScopeTag};
use crate::config::{Config, ConfigError, Origin};
use crate::data_dir::DataDir;
use crate::layers::reject_stream;

/// A node's part in its scope.
pub(crate) struct ScopeMember {
    pub(crate) scope: Arc<Scope>,
    pub(crate) directory: MirroredDirectory,
    pub(crate) me: NodeId,
    /// The value of this node's [`SCOPE_TAG`].
    pub(crate) tag: String,
    pub(crate) is_certified: bool,
    /// Whether the node has had its scope since before it enrolled. Its mesh has then never seen its earlier values.
    pub(crate) is_from_image: bool,
    /// The names in the certificate with which the node has started, from the current to the first.
    pub(crate) names: Vec<String>,
    /// The host name in the system's files at the start, if the scope is named after the host.
    pub(crate) saved_host_name: Option<String>,
    trust_store: TrustStore,
    pub(crate) file: ScopeFile,
}

/// Returns `gate` with the boundary of the node's scope, if it has one.
pub(crate) fn guarded(member: Option<&ScopeMember>, gate: &Arc<dyn Gate>) -> Arc<dyn Gate> {
    match member {
        Some(member) => Arc::new(ScopeGate::new(member.scope.clone(), gate.clone())),
        None => gate.clone(),
    }
}

impl ScopeMember {
    /// Returns the scope with which a node whose certificate has `roles` would start. Blocks on disk I/O, but changes nothing.
    pub(crate) fn plan(
        config: &Config,
        roles: &[String],
        data: Option<&DataDir>,
    ) -> Result<Option<Scope>, ConfigError> {
        let scope = match certified_scope(roles).filter(|_| is_renamed(roles)) {
            Some(name) => config.build_assigned_scope(name)?,
            None => config.build_scope(certified_scope(roles))?,
        };
        let Some(scope) = scope else {
            // A forgotten configuration file must not expose the site's topics.
            let is_unset = config.entry("scope.enabled")?.origin == Origin::Default;
            if is_unset && data.is_some_and(|data| data.scope_file().exists()) {
                let rule = "the node has a scope, but its configuration lacks the section `scope`: restore it, or see \
                            \"Switching off\" in docs/reference/scopes.md";
                return Err(check::invalid(config, "scope.enabled", &rule));
            }
            if data.is_some_and(ScopeFile::has_own_topics) {
                let rule = "the scope's retained values and waiting messages would be lost: first run the node with the \
                            scope enabled and `scope.shared = [\"#\"]`, until `macula_ctl health` is `ok`";
                return Err(check::invalid(config, "scope.enabled", &rule));
            }
            return Ok(None);
        };
        if !cfg!(feature = "coordination") {
            let rule = "the program must be built with the feature `coordination` of the crate `macula`";
            return Err(check::invalid(config, "scope.enabled", &rule));
        }
        Ok(Some(scope))
    }

    /// Returns `None` if the node has no scope. Blocks on disk I/O.
    pub(crate) fn open(
        config: &Config,
        identity: &Identity,
        trust_store: &TrustStore,
        data: Option<&DataDir>,
    ) -> Result<Option<Arc<Self>>, ConfigError> {
        let claims = identity.chain().first().and_then(Claims::of).unwrap_or_default();
        let certified = certified_scope(&claims.roles);
        let Some(scope) = Self::plan(config, &claims.roles, data)? else {
            let is_unset = config.entry("scope.enabled")?.origin == Origin::Default;
            if let Some(name) = certified.filter(|_| is_unset) {
                tracing::warn!(
                    "the certificate names the scope `{name}`, which has no effect without `scope.enabled`"
                );
            }
            data.into_iter().for_each(ScopeFile::remove);
            return Ok(None);
        };
        let me = identity.id();
        let names: Vec<&str> = site_names(&claims.roles).collect();
        let scope = scope.with_reserved_names(names.get(1..).unwrap_or_default());
        let file = ScopeFile::open(data, &scope);
        let scope = scope.with_former_prefix(file.former_prefix());
        file.members().into_iter().chain([me]).for_each(|id| scope.meet(id));
        Ok(Some(Arc::new(Self {
            tag: tag::value(&scope, data.is_some()),
            scope: Arc::new(scope),
            directory: MirroredDirectory::new(Contact { id: me, addrs: Vec::new() }),
            me,
            is_certified: certified.is_some(),
            is_from_image: config.bootstrap.enrol_in_background,
            names: names.into_iter().map(String::from).collect(),
            saved_host_name: config.saved_scope_host_name(),
            trust_store: trust_store.clone(),
            file,
        })))
    }

    /// Returns the live nodes that claim to be in this scope, including this one.
    pub(crate) fn claimants<'a>(
        &self,
        all: &'a [Member],
    ) -> impl Iterator<Item = (&'a Member, ScopeTag<'a>)> {
        let live = all.iter().filter(|member| member.state.is_present() || member.id() == self.me);
        live.filter_map(move |member| {
            Some((member, ScopeTag::of(member).filter(|it| self.is_named_by(&member.id(), *it))?))
        })
    }

    /// Waits for the records of the members that this node has met, including absent ones.
    pub(crate) async fn members_found(&self) {
        for peer in self.scope.members().iter().filter(|peer| **peer != self.me && self.scope.has_met(peer)) {
            self.directory.caught_up(peer).await;
        }
    }

    /// Returns whether a node's tag names this scope.
    pub(crate) fn is_claimed_by(&self, member: &Member) -> bool {
        ScopeTag::of(member).is_some_and(|tag| self.is_named_by(&member.id(), tag))
    }

    /// Returns whether the tag of node `id` has this scope's name, or another one that their site has had.
    fn is_named_by(&self, id: &NodeId, tag: ScopeTag<'_>) -> bool {
        if ScopeTag::parse(&self.tag).is_some_and(|own| own.identity == tag.identity) {
            return true;
        }
        let is_tagged = |name: &String| {
            self.scope
                .prefix_for(name)
                .is_some_and(|it| tag::identity(&it, self.scope.realm()) == tag.identity)
        };
        self.has_fitting_certificate(id) == Some(true)
            && self.trust_store.site_names(id).iter().any(is_tagged)
    }

    /// Serves a stream that starts with `DHT_MIRROR`. It can arrive before the sender's tag.
    pub(crate) async fn on_stream(&self, from: NodeId, first: &Frame, tx: AnyTx, rx: AnyRx) {
        let claimed = str::from_utf8(first.payload()).ok().and_then(ScopeTag::parse);
        if !claimed.is_some_and(|tag| self.is_named_by(&from, tag))
            || self.has_fitting_certificate(&from) != Some(true)
        {
            return reject_stream(tx, rx);
        }
        self.scope.meet(from);
        self.directory.serve(from, tx, rx).await;
    }

    /// Returns `None` if the certificate has yet to arrive.
    pub(crate) fn has_fitting_certificate(&self, id: &NodeId) -> Option<bool> {
        let expected = self.is_certified.then(|| self.scope.name());
        match StatusSource::status(&self.trust_store, id) {
            NodeStatus::Member(claims) if expected.is_none() => {
                Some(certified_scope(&claims.roles).is_none())
            }
            NodeStatus::Member(claims) => {
                Some(site_names(&claims.roles).any(|name| self.names.iter().any(|own| own == name)))
            }
            NodeStatus::Open if expected.is_none() => Some(true),
            NodeStatus::Revoked => Some(false),
            NodeStatus::Open | NodeStatus::Unknown => None,
        }
    }
}
