//! Predicts the effect of a policy on the captures and durable subscriptions of the whole mesh.

use macula_membership::Membership as _;
use macula_proto::NodeId;
use macula_proto::spelling::{push_level, readable};
use macula_stream::{CAPTURE_PREFIX, GATEWAY_SUBSCRIPTION, LINK_PREFIX};
use macula_trust::policy::{NodeGate, certified_scope};
use macula_trust::{NodeStatus, StatusSource};

use crate::Node;
use crate::authorization::{Policy, Principal, Right};
use crate::node::wiring::scope::ScopeTag;

/// Descriptions of the subscriptions that would stop, and of those that would keep only some of their topics.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) stopped: Vec<String>,
    pub(super) narrowed: Vec<String>,
}

/// The reader of a subscription, which follows from the subscription's name.
enum Consumer<'a> {
    Capture {
        log: &'a str,
    },
    /// A gateway's client, with the subscription `gateway.USER.NAME`.
    Client {
        user: String,
        name: &'a str,
    },
    /// A link that another mesh has dialled, with the subscription `macula-link.from.USER.ID`.
    AcceptedLink {
        user: String,
    },
    Other,
}

/// Checks the subscriptions that `node` knows against `gate`, which enforces `policy`.
pub(super) fn effects(node: &Node, gate: &NodeGate, policy: &Policy) -> Effects {
    let mut effects = Effects::default();
    let backlogs = node.inner.core.durable.backlogs();
    for backlog in backlogs.iter().filter(|it| it.parked.is_none() && it.group.is_none()) {
        let consumer = Consumer::of(&backlog.name);
        let subject = format!("{} of node {}", consumer.describe(&backlog.name), backlog.owner.short());
        let owner = Principal::Node(backlog.owner);
        let is_for_sessions = backlog.name == GATEWAY_SUBSCRIPTION;
        let rights: &[Right] = match is_for_sessions && !policy.uses_durable() {
            true => &[Right::Subscribe],
            false => &[Right::Subscribe, Right::Durable],
        };
        let mut needs = Vec::new();
        let mut narrowed = None;
        // A node receives the allowed part of a pattern. A user is refused unless allow rules cover all of it.
        let mut check = |who: &Principal, pattern: &str| {
            let is_refused = rights.iter().any(|right| {
                let parts = gate.allowed_parts(who, &backlog.realm, *right, pattern);
                let is_whole = gate.allows(who, &backlog.realm, *right, pattern);
                if !is_whole && !is_for_sessions {
                    narrowed = Some(readable(pattern).into_owned());
                }
                !is_whole && !parts.iter().any(|part| *who == owner || part == pattern)
            });
            is_refused.then(|| format!("`subscribe` and `durable` for `{}`", readable(pattern)))
        };
        needs.extend(backlog.patterns.iter().find_map(|pattern| check(&owner, pattern)));
        if let Consumer::Client { user, .. } | Consumer::AcceptedLink { user } = &consumer {
            let who = Principal::User(user.clone());
            let missing = backlog.patterns.iter().find_map(|pattern| match consumer {
                Consumer::Client { .. } => {
                    check(&who, local_pattern(node, backlog.owner, pattern).unwrap_or(pattern))
                }
                _ => check(&who, pattern),
            });
            needs.extend(missing.map(|rights| format!("{rights} in `[user.{user:?}]`")));
        }
        if let Consumer::Capture { log } = consumer
            && !gate.allows(&owner, &backlog.realm, Right::Log, log)
        {
            needs.push(format!("`log` for `{}`", readable(log)));
        }
        if !needs.is_empty() {
            effects.stopped.push(format!("{subject} needs {}", needs.join(", and ")));
        } else if let Some(pattern) = narrowed {
            effects
                .narrowed
                .push(format!("{subject} would not have the rights to all topics of `{pattern}`"));
        }
    }
    effects
}

impl<'a> Consumer<'a> {
    fn of(subscription: &'a str) -> Self {
        let with_user = |prefix: &str| {
            let (user, name) = subscription.strip_prefix(prefix)?.split_once('.')?;
            Some((unescape(user)?, name))
        };
        if let Some(log) = subscription.strip_prefix(CAPTURE_PREFIX) {
            Self::Capture { log }
        } else if let Some((user, name)) = with_user("gateway.") {
            Self::Client { user, name }
        } else if let Some((user, _)) = with_user(&format!("{LINK_PREFIX}from.")) {
            Self::AcceptedLink { user }
        } else {
            Self::Other
        }
    }

    fn describe(&self, subscription: &str) -> String {
        match self {
            Self::Capture { log } => format!("the capture `{}`", readable(log)),
            Self::Client { name, .. } => {
                format!("the durable subscription `{}` at the gateway", readable(name))
            }
            Self::AcceptedLink { .. } | Self::Other => format!("`{subscription}`"),
        }
    }
}

/// Decodes a user name, in which `_` and two hex digits stand for a byte.
fn unescape(segment: &str) -> Option<String> {
    let mut parts = segment.split('_');
    let mut user = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2)?;
        user.push(u8::from_str_radix(hex, 16).ok()?);
        user.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(user).ok()
}

/// Removes the prefix of the scope of `gateway` from a pattern, since the rights of users have local names.
fn local_pattern<'a>(node: &Node, gateway: NodeId, pattern: &'a str) -> Option<&'a str> {
    let membership = &node.inner.core.membership;
    let present = membership.members();
    let gone = membership.gone_members();
    if let Some(tag) = present.iter().chain(&gone).find(|it| it.id() == gateway).and_then(ScopeTag::of) {
        return pattern.strip_prefix(tag.identity.split('@').next()?)?.strip_prefix('.');
    }
    if present.iter().any(|it| it.id() == gateway) {
        return None;
    }
    // The certificate outlasts the tags of an absent site.
    let NodeStatus::Member(claims) = StatusSource::status(&node.inner.trust_store, &gateway) else {
        return None;
    };
    let mut scope = String::from(".");
    push_level(certified_scope(&claims.roles)?, &mut scope);
    scope.push('.');
    Some(pattern.split_once(scope.as_str())?.1)
}

#[cfg(all(test, feature = "coordination"))]
#[path = "subscriptions_test.rs"]
mod tests;
