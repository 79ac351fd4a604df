//! The words for what keeps a message or a call from arriving, each with what to do about it.

use std::time::Duration;

use macula_proto::{NodeId, Realm};

use super::exchange::{Question, TracedKind};
use super::judge::Evidence;
use super::{TraceCause, TraceReason, TracedEntry};

/// How to look closer at the program behind a procedure.
const SEE_LOG: &str = "its program says more, on its output or in its log";

/// How to look closer at a node that does not answer.
const SEE_PROCESS: &str =
    "see whether its process runs and its machine is reachable; `macula_ctl check` says more";

impl TraceReason {
    pub(super) fn new(cause: TraceCause, text: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { cause, text: text.into(), mend: mend.into(), node: None, instead: None }
    }

    pub(super) fn at(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    fn instead(self, instead: impl Into<String>) -> Self {
        Self { instead: Some(instead.into()), ..self }
    }
}

impl TracedKind {
    /// What the owner of an entry does.
    const fn has(self) -> &'static str {
        match self {
            Self::Topic => "subscribes to",
            Self::Procedure => "offers",
        }
    }

    /// The key of a policy that allows it.
    const fn right(self) -> &'static str {
        match self {
            Self::Topic => "publish",
            Self::Procedure => "call",
        }
    }
}

/// This node's policy, or that of another one, says no.
pub(super) fn refused(question: &Question, refusal: &str) -> TraceReason {
    let right = question.of.right();
    let name = &question.name;
    let mend = format!(
        "allow it in the policy, as in `{right} = [\"{name}\"]`; `macula_ctl authz show` names the file, and docs/POLICY.md its sections"
    );
    TraceReason::new(TraceCause::Right, refusal, mend)
}

/// Another node's policy says no, for this reason.
pub(super) fn refused_by(evidence: &Evidence<'_>, node: NodeId, refusal: &str) -> TraceReason {
    let who = (evidence.name_of)(&node);
    refused(evidence.question, &format!("the policy of {who} forbids it: {refusal}")).at(node)
}

/// This node is not in the realm.
pub(super) fn outside(question: &Question, realms: &[Realm]) -> TraceReason {
    let realm = &question.realm;
    let own = realms.iter().map(|realm| format!("`{realm}`")).collect::<Vec<_>>().join(", ");
    let text = format!("this node is not in realm `{realm}`, but in {own}");
    let mend = format!("start the node with `--realm {realm}`, or leave out the realm");
    TraceReason::new(TraceCause::Realm, text, mend)
}

/// Something of that very name gets nothing.
pub(super) fn kept(
    evidence: &Evidence<'_>,
    node: NodeId,
    entry: &TracedEntry,
    cause: TraceCause,
) -> TraceReason {
    let who = (evidence.name_of)(&node);
    let name = &entry.name;
    let of = evidence.question.of;
    let (text, mend) = match (cause, of) {
        (TraceCause::Filter, _) => (
            format!(
                "{who} subscribes to `{name}` with the filter `{}`, which does not let this message through",
                entry.filter.as_deref().unwrap_or_default()
            ),
            "publish what the filter asks for, in the content or with `--header`, or subscribe with another filter",
        ),
        (TraceCause::Full, TracedKind::Topic) => (
            format!(
                "{who} is too slow: {} messages wait for its subscription to `{name}`, as many as may, and {} were lost",
                entry.waiting, entry.lost
            ),
            "make its program faster, have others share the work (`subscribe --group`), or let more messages wait (`--queue`)",
        ),
        (TraceCause::Full, TracedKind::Procedure) => (
            format!("{who} is at its limit: calls of `{name}` that run there: {}", entry.waiting),
            "offer it at more nodes, or let more calls run at once (`serve --concurrency`)",
        ),
        _ => (
            format!("{who} {} `{name}`, but its policy forbids that, so it gets nothing", of.has()),
            "allow it in the policy there; docs/POLICY.md shows how",
        ),
    };
    TraceReason::new(cause, text, mend).at(node)
}

/// The program of a subscriber has a message, and is not done with it.
pub(super) fn unfinished(evidence: &Evidence<'_>, node: NodeId, waiting: u64) -> TraceReason {
    let who = (evidence.name_of)(&node);
    let (cause, text) = match waiting {
        0 => (TraceCause::Other, format!("{who} has the message, but its program is not done with it yet")),
        _ => (
            TraceCause::Full,
            format!("{who} has the message, but {waiting} others wait there for its program"),
        ),
    };
    let mend = "wait for longer with `--timeout`. If that does not help, its program hangs or is too slow";
    TraceReason::new(cause, text, mend).at(node)
}

/// A node that should get it cannot be reached.
pub(super) fn unreachable(evidence: &Evidence<'_>, node: NodeId, why: &str) -> TraceReason {
    let who = (evidence.name_of)(&node);
    let of = evidence.question.of;
    let text = format!("{who} {} `{}`, but cannot be reached: {why}", of.has(), evidence.question.name);
    TraceReason::new(TraceCause::Dead, text, SEE_PROCESS).at(node)
}

/// There is something of that name in another realm.
pub(super) fn other_realm(evidence: &Evidence<'_>, node: NodeId, entry: &TracedEntry) -> TraceReason {
    let Evidence { question, around, name_of } = evidence;
    let realm = &entry.realm;
    let who = name_of(&node);
    let text = format!(
        "{who} {} `{}` in realm `{realm}`, and this went to realm `{}`",
        question.of.has(),
        entry.name,
        question.realm
    );
    let mend = match around.realms.contains(realm) {
        true => format!("use that realm: `--realm {realm}`"),
        false => format!("start this node with `--realm {realm}` too, and then use that realm"),
    };
    TraceReason::new(TraceCause::Realm, text, mend).at(node).instead(realm.to_string())
}

/// There is something of another name, which may be meant.
pub(super) fn other_name(evidence: &Evidence<'_>, node: NodeId, entry: &TracedEntry) -> TraceReason {
    let name = &evidence.question.name;
    let other = &entry.name;
    let of = evidence.question.of;
    let who = (evidence.name_of)(&node);
    let text = format!("{who} {} `{other}`, which is not `{name}`", of.has());
    let mend = match of {
        TracedKind::Procedure => format!("call `{other}`"),
        TracedKind::Topic if other.contains(['*', '#']) => {
            format!(
                "subscribe to `{name}` as well: in `{other}`, `*` stands for one segment, and `#` for any number"
            )
        }
        TracedKind::Topic => format!("publish to `{other}`, or subscribe to `{name}`"),
    };
    TraceReason::new(TraceCause::Name, text, mend).at(node).instead(other.clone())
}

/// A member has died, and nobody knows what it had.
pub(super) fn died(evidence: &Evidence<'_>, node: NodeId, ago: Duration) -> TraceReason {
    let who = (evidence.name_of)(&node);
    let secs = ago.as_secs();
    let what = match evidence.question.of {
        TracedKind::Topic => "subscribed to",
        TracedKind::Procedure => "offered",
    };
    let text = format!("{who} has been dead for {secs} s, and nobody knows what it {what}");
    TraceReason::new(TraceCause::Dead, text, "start it again, if it is the one that you expect to answer")
        .at(node)
}

/// This node is in no mesh.
pub(super) fn alone(why: &str) -> TraceReason {
    TraceReason::new(TraceCause::Alone, why, "`macula_ctl check` says what keeps it from its mesh")
}

/// Nobody has anything of that name, or like it.
pub(super) fn nobody(evidence: &Evidence<'_>) -> TraceReason {
    let Evidence { question, around, .. } = evidence;
    let text = match around.asked {
        0 | 1 => format!("this node has nothing like `{}`, and there was nobody else to ask", question.name),
        _ => format!("no node that answered has anything like `{}`", question.name),
    };
    let mend = match question.of {
        TracedKind::Topic => {
            "see whether the subscriber runs: `macula_ctl subscriptions` lists what its node subscribes to"
        }
        TracedKind::Procedure => {
            "see whether the provider runs: `macula_ctl registrations` lists what its node offers"
        }
    };
    TraceReason::new(TraceCause::Nobody, text, mend)
}

/// A node may have it, and its policy has it say nothing.
pub(super) fn kept_secret(evidence: &Evidence<'_>, node: NodeId, refusal: &str) -> TraceReason {
    let who = (evidence.name_of)(&node);
    refused(
        evidence.question,
        &format!("{who} does not say what it has, as its policy forbids this: {refusal}"),
    )
    .at(node)
}

/// A node may have it, and does not answer.
pub(super) fn silent(evidence: &Evidence<'_>, node: NodeId, why: &str) -> TraceReason {
    let who = (evidence.name_of)(&node);
    TraceReason::new(TraceCause::Dead, format!("{who} does not say what it has: {why}"), SEE_PROCESS).at(node)
}

/// Some nodes cannot say what they have.
pub(super) fn too_old(nodes: usize) -> TraceReason {
    let text = format!("{} of a release that cannot tell", counted(nodes));
    TraceReason::new(TraceCause::Other, text, "upgrade them; `macula_ctl check` lists versions")
}

/// Some nodes have no time to say what they have.
pub(super) fn busy(nodes: usize) -> TraceReason {
    let text = format!("{} asked too much at the moment to tell", counted(nodes));
    TraceReason::new(TraceCause::Other, text, "ask again in a second")
}

fn counted(nodes: usize) -> String {
    if nodes == 1 { "1 node is".into() } else { format!("{nodes} nodes are") }
}

/// The provider's program failed.
pub(super) fn handler(text: String) -> TraceReason {
    TraceReason::new(TraceCause::Handler, text, SEE_LOG)
}

/// The provider's program did not answer in time.
pub(super) fn slow(text: String) -> TraceReason {
    let mend = format!("wait for longer with `--timeout`; {SEE_LOG}");
    TraceReason::new(TraceCause::Handler, text, mend)
}
