//! The message and advice for each reason why a message or call does not arrive.

use std::time::Duration;

use macula_proto::{NodeId, Realm};
use macula_pubsub::MissReason;

use super::query::{TargetKind, TraceTarget};
use super::{TraceCause, TraceFinding, TraceSubject, TracedEntry};
use crate::Finding;
use crate::text::count;

const SEE_PROVIDER_LOG: &str = "see the provider's output or log for details";

const CHECK_NODE: &str =
    "check that its process is running and its machine is reachable; `macula_ctl check` shows details";

const ADD_CAPACITY: &str = "offer it on more nodes, or allow more concurrent calls (`serve --concurrency`)";

const RETRY: &str = "try again";

fn failure(cause: TraceCause, message: impl Into<String>, advice: impl Into<String>) -> TraceFinding {
    Finding::failure(TraceSubject { cause, node: None, alternative: None }, message, advice)
}

impl TraceFinding {
    fn at(mut self, node: NodeId) -> Self {
        self.subject.node = Some(node);
        self
    }

    fn with_alternative(mut self, alternative: String) -> Self {
        self.subject.alternative = Some(alternative);
        self
    }
}

impl TargetKind {
    /// Returns the verb that messages put between a node and the name of its subscription or procedure.
    const fn verb(self) -> &'static str {
        match self {
            Self::Topic => "subscribes to",
            Self::Procedure => "offers",
        }
    }

    const fn entries(self) -> &'static str {
        match self {
            Self::Topic => "subscriptions",
            Self::Procedure => "procedures",
        }
    }

    /// Returns the key in a policy file that allows publishing to a topic or calling a procedure.
    const fn policy_key(self) -> &'static str {
        match self {
            Self::Topic => "publish",
            Self::Procedure => "call",
        }
    }
}

pub(super) fn forbidden(target: &TraceTarget, message: &str) -> TraceFinding {
    let key = target.kind.policy_key();
    let name = &target.name;
    let advice = format!(
        "allow it in the policy, as in `{key} = [\"{name}\"]`; `macula_ctl authz show` prints the file's \
         path, and docs/reference/policy.md describes its format"
    );
    failure(TraceCause::Right, message, advice)
}

pub(super) fn forbidden_by(evidence: &Evidence<'_>, id: NodeId, refusal: &str) -> TraceFinding {
    let node = (evidence.describe)(&id);
    forbidden(evidence.target, &format!("the policy of {node} forbids it: {refusal}")).at(id)
}

/// Reports a subscriber that the local policy does not allow to subscribe.
pub(super) fn subscriber_forbidden(id: NodeId, refusal: String) -> TraceFinding {
    let advice =
        "allow it in the policy, as in `subscribe = [\"home.#\"]`; docs/reference/policy.md shows how";
    failure(TraceCause::Right, refusal, advice).at(id)
}

pub(super) fn not_in_realm(target: &TraceTarget, realms: &[Realm]) -> TraceFinding {
    let realm = &target.realm;
    let own = realms.iter().map(|realm| format!("`{realm}`")).collect::<Vec<_>>().join(", ");
    let message = format!("this node is not in realm `{realm}`, but in {own}");
    failure(
        TraceCause::Realm,
        message,
        format!("start the node with `--realm {realm}`, or leave out the realm"),
    )
}

/// Reports a matching subscription or procedure that is blocked by its filter, its capacity limit or its
/// node's policy.
pub(super) fn blocked_entry(
    evidence: &Evidence<'_>,
    id: NodeId,
    entry: &TracedEntry,
    cause: TraceCause,
) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let TracedEntry { name, waiting, lost, .. } = entry;
    let kind = evidence.target.kind;
    let (message, advice) = match (cause, kind) {
        (TraceCause::Filter, _) => (
            format!(
                "{node} subscribes to `{name}` with the filter `{}`, which rejects this message",
                entry.filter.as_deref().unwrap_or_default()
            ),
            "change the content or headers (`--header`) to match the filter, or subscribe with another \
             filter",
        ),
        (TraceCause::Full, TargetKind::Topic) => (
            format!(
                "{node} is too slow: {waiting} messages wait in the full queue of its subscription to \
                 `{name}`, and {lost} were lost"
            ),
            "speed up the subscriber, share the work (`subscribe --group`), or enlarge the queue (`--queue`)",
        ),
        (TraceCause::Full, TargetKind::Procedure) => (
            format!(
                "{node} is at its limit of {} to `{name}`",
                count(*waiting, "running call", "running calls")
            ),
            ADD_CAPACITY,
        ),
        _ => (
            format!(
                "{node} {} `{name}`, but its own policy forbids that, so it receives nothing",
                kind.verb()
            ),
            "allow it in that node's policy; docs/reference/policy.md shows how",
        ),
    };
    failure(cause, message, advice).at(id)
}

/// Reports a responsive subscriber that did not acknowledge the message in time.
pub(super) fn unacknowledged(evidence: &Evidence<'_>, id: NodeId, waiting: u64) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let (cause, message) = match waiting {
        0 => (
            TraceCause::Other,
            format!("{node} has the message, but its application has not processed it yet"),
        ),
        _ => (TraceCause::Full, format!("{node} has the message, but {waiting} others are queued there")),
    };
    let advice = "wait longer with `--timeout`. If that does not help, the subscriber is stuck or too slow";
    failure(cause, message, advice).at(id)
}

/// Reports a delivery that a reachable subscriber did not accept.
pub(super) fn not_accepted(evidence: &Evidence<'_>, id: NodeId, reason: MissReason) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let message = format!("{node} did not accept it: {reason}");
    let finding = match reason {
        MissReason::Refused => forbidden(evidence.target, &format!("the policy of {node} forbids it")),
        MissReason::Lagged | MissReason::Full => {
            let advice = "speed up the subscriber; `macula_ctl subscriptions` on its node shows its queues";
            failure(TraceCause::Full, message, advice)
        }
        _ => other(message),
    };
    finding.at(id)
}

pub(super) fn group_unavailable(group: &str) -> TraceFinding {
    let message = format!("no member of queue group `{group}` was reached, or all their queues were full");
    failure(TraceCause::Full, message, "check that the group's members are running and keeping up")
}

pub(super) fn provider_overloaded(id: NodeId, error: String) -> TraceFinding {
    failure(TraceCause::Full, error, ADD_CAPACITY).at(id)
}

pub(super) fn unreachable(evidence: &Evidence<'_>, id: NodeId, error: &str) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let TraceTarget { name, kind, .. } = evidence.target;
    let message = format!("{node} {} `{name}`, but cannot be reached: {error}", kind.verb());
    failure(TraceCause::Dead, message, CHECK_NODE).at(id)
}

/// Reports an entry that matches the name in a different realm.
pub(super) fn other_realm(evidence: &Evidence<'_>, id: NodeId, entry: &TracedEntry) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let target = evidence.target;
    let TracedEntry { realm, name, .. } = entry;
    let message = format!(
        "{node} {} `{name}` in realm `{realm}`, but this went to realm `{}`",
        target.kind.verb(),
        target.realm
    );
    let advice = if evidence.mesh.realms.contains(realm) {
        format!("use that realm: `--realm {realm}`")
    } else {
        format!("start this node with `--realm {realm}` too, and then use that realm")
    };
    failure(TraceCause::Realm, message, advice).at(id).with_alternative(realm.to_string())
}

/// Reports an entry with a similar name, which may be the intended one.
pub(super) fn similar_name(evidence: &Evidence<'_>, id: NodeId, entry: &TracedEntry) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let TraceTarget { name, kind, .. } = evidence.target;
    let similar = &entry.name;
    let message = format!("{node} {} `{similar}`, which is not `{name}`", kind.verb());
    let advice = match kind {
        TargetKind::Procedure => format!("call `{similar}`"),
        TargetKind::Topic if similar.contains(['*', '#']) => {
            format!(
                "subscribe to `{name}` as well: in `{similar}`, `*` stands for one segment, and `#` for any \
                 number"
            )
        }
        TargetKind::Topic => format!("publish to `{similar}`, or subscribe to `{name}`"),
    };
    failure(TraceCause::Name, message, advice).at(id).with_alternative(similar.clone())
}

/// Reports a dead member, which may have had a matching entry.
pub(super) fn dead(evidence: &Evidence<'_>, id: NodeId, ago: Duration) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let entries = evidence.target.kind.entries();
    let message = format!("{node} has been dead for {} s, so its {entries} are unknown", ago.as_secs());
    failure(TraceCause::Dead, message, "restart it, if it is the intended recipient").at(id)
}

pub(super) fn isolated(reason: &str) -> TraceFinding {
    failure(TraceCause::Alone, reason, "`macula_ctl check` shows why it is not in a mesh")
}

pub(super) fn cut_off(outage: &str, advice: &str) -> TraceFinding {
    failure(TraceCause::Alone, outage, advice)
}

pub(super) fn no_match(evidence: &Evidence<'_>) -> TraceFinding {
    let TraceTarget { name, kind, .. } = evidence.target;
    let message = match evidence.mesh.queried {
        0 | 1 => format!("this node has nothing like `{name}`, and there was no other node to ask"),
        _ => format!("no responding node has a name similar to `{name}`"),
    };
    let advice = match kind {
        TargetKind::Topic => {
            "check that the subscriber is running: `macula_ctl subscriptions` lists its node's subscriptions"
        }
        TargetKind::Procedure => {
            "check that the provider is running: `macula_ctl registrations` lists its node's procedures"
        }
    };
    failure(TraceCause::Nobody, message, advice)
}

pub(super) fn query_refused(evidence: &Evidence<'_>, id: NodeId, refusal: &str) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let entries = evidence.target.kind.entries();
    let message = format!("{node} did not list its {entries}, because its policy forbids this: {refusal}");
    forbidden(evidence.target, &message).at(id)
}

pub(super) fn query_failed(evidence: &Evidence<'_>, id: NodeId, error: &str) -> TraceFinding {
    let node = (evidence.describe)(&id);
    let entries = evidence.target.kind.entries();
    failure(TraceCause::Dead, format!("{node} did not list its {entries}: {error}"), CHECK_NODE).at(id)
}

pub(super) fn too_old(nodes: usize) -> TraceFinding {
    let message =
        format!("{} a release that does not support tracing", count(nodes, "node runs", "nodes run"));
    failure(TraceCause::Other, message, "upgrade them; `macula_ctl check` lists versions")
}

pub(super) fn busy(nodes: usize) -> TraceFinding {
    let message =
        format!("{} receiving too many trace queries to answer", count(nodes, "node is", "nodes are"));
    failure(TraceCause::Other, message, "try again in a second")
}

pub(super) fn handler_failed(error: String) -> TraceFinding {
    failure(TraceCause::Handler, error, SEE_PROVIDER_LOG)
}

pub(super) fn handler_timed_out(error: String) -> TraceFinding {
    failure(TraceCause::Handler, error, format!("wait longer with `--timeout`; {SEE_PROVIDER_LOG}"))
}

pub(super) fn other(message: String) -> TraceFinding {
    failure(TraceCause::Other, message, RETRY)
}

/// Context for evaluating a trace.
pub(super) struct Evidence<'a> {
    pub(super) target: &'a TraceTarget,
    pub(super) mesh: &'a MeshSnapshot,
    /// Formats a node for use in messages.
    pub(super) describe: &'a dyn Fn(&NodeId) -> String,
}

/// The local node's view of the mesh at the end of a trace.
pub(super) struct MeshSnapshot {
    /// Dead members with the time since their death, most recent first.
    pub(super) dead: Vec<(NodeId, Duration)>,
    /// The reason this node is not in a mesh, if it is not.
    pub(super) isolation: Option<String>,
    /// Number of nodes queried, including this one.
    pub(super) queried: usize,
    /// The realms that this node is in.
    pub(super) realms: Vec<Realm>,
}
