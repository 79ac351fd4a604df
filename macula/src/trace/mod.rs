//! Why a message or a call does not arrive: it is followed, and other nodes say what they have of its name.
//!
//! ```text
//!   Node::trace_publish ─▶ message.rs ─┐
//!                                      ├─▶ may this node? ─▶ directory ─▶ ask nodes ─▶ send ─▶ judge.rs ─▶ Trace
//!   Node::trace_call ────▶ call.rs ────┘                                  exchange.rs
//! ```
//!
//! Nodes tell only what the asker may know, and get nothing but the name: filters are compared with the message here.

mod call;
mod exchange;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod inquiry;
mod judge;
mod message;
mod reasons;
mod similar;

use std::fmt;
use std::time::Duration;

pub(crate) use exchange::TraceExchange;
use macula_proto::{Name, NodeId, Realm};
use macula_rpc::{CallError, CallRequest, Reply};

use crate::{Answer, Node, Publish, Subscription};

/// How to follow a message or a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceOptions {
    /// Whether to ask only who would get it, and send nothing. Default no.
    pub is_dry_run: bool,
    /// How long to wait until subscribers have taken a message. Default 2 s. For a call, its own timeout counts.
    pub within: Duration,
}

impl Default for TraceOptions {
    fn default() -> Self {
        Self { is_dry_run: false, within: Duration::from_secs(2) }
    }
}

impl TraceOptions {
    /// Asks only who would get it.
    #[must_use]
    pub const fn dry_run(mut self, is_dry_run: bool) -> Self {
        self.is_dry_run = is_dry_run;
        self
    }

    /// Sets how long the trace waits for subscribers to take a message.
    #[must_use]
    pub const fn within(mut self, within: Duration) -> Self {
        self.within = within;
        self
    }
}

/// What became of a message or a call, and why.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Trace {
    /// The topic or procedure.
    pub name: Name,
    /// In which realm.
    pub realm: Realm,
    /// Whether nothing was sent: the outcome says what would have happened.
    pub is_dry_run: bool,
    /// How it ended.
    pub outcome: TraceOutcome,
    /// The same in a sentence, for people.
    pub summary: String,
    /// Why it did not arrive, or not everywhere; the likeliest reason first. Empty if all is well.
    pub reasons: Vec<TraceReason>,
    /// What happened, in order of time.
    pub steps: Vec<TraceStep>,
    /// The nodes that have something to do with it, or might have.
    pub nodes: Vec<TracedNode>,
    /// Live members of the mesh, this node included.
    pub members: usize,
    /// How many of them were asked, this node included.
    pub asked: usize,
    /// What came of a call; `None` if none was made.
    pub reply: Option<Result<Reply, CallError>>,
    /// How long all of it took.
    pub took: Duration,
}

/// How it ended for a message or a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TraceOutcome {
    /// Every subscriber has the message, or the call was answered.
    Arrived,
    /// Some subscribers have it, others do not.
    Partly,
    /// Somebody should have got it, and nobody did.
    Lost,
    /// Nobody subscribes to the topic, or offers the procedure.
    Nobody,
}

/// Why something did not arrive, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceReason {
    /// The kind of reason.
    pub cause: TraceCause,
    /// What is wrong, for people.
    pub text: String,
    /// What to do about it.
    pub mend: String,
    /// The node that it is about.
    pub node: Option<NodeId>,
    /// What there is instead: a pattern or procedure with [`TraceCause::Name`], a realm with [`TraceCause::Realm`].
    pub instead: Option<String>,
}

/// Kinds of reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum TraceCause {
    /// A policy forbids it.
    Right,
    /// A subscription's filter does not let the message through.
    Filter,
    /// A queue is full, or a provider has no room for another call.
    Full,
    /// A node is dead, or does not answer.
    Dead,
    /// The procedure's handler failed.
    Handler,
    /// This node is in no mesh.
    Alone,
    /// It is in another realm.
    Realm,
    /// The name is another one: there is one much like it.
    Name,
    /// Nobody has anything like it.
    Nobody,
    /// Anything else.
    Other,
}

/// Something that happened on the way.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceStep {
    /// The stage that this step belongs to.
    pub stage: TraceStage,
    /// When it began, since the trace did.
    pub at: Duration,
    /// How long it took.
    pub took: Duration,
    /// At which node; `None` if it was this one.
    pub node: Option<NodeId>,
    /// What came of it, for people.
    pub text: String,
    /// Whether it went well.
    pub is_ok: bool,
}

/// What is done for a message or a call, one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TraceStage {
    /// It is checked whether this node may do it.
    Check,
    /// The directory is asked who subscribes, or who offers the procedure.
    Lookup,
    /// Nodes are asked what they have.
    Ask,
    /// A message is delivered.
    Deliver,
    /// A provider is called.
    Call,
}

impl fmt::Display for TraceStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Check => "check",
            Self::Lookup => "lookup",
            Self::Ask => "ask",
            Self::Deliver => "deliver",
            Self::Call => "call",
        })
    }
}

/// A node, and what it has of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TracedNode {
    /// Which node.
    pub id: NodeId,
    /// Its round-trip time, if it is connected.
    pub rtt: Option<Duration>,
    /// Whether it said anything.
    pub answer: TracedAnswer,
    /// Its subscriptions or procedures of that name, those that are much like it, and those of that name in other realms.
    pub entries: Vec<TracedEntry>,
    /// Whether it may have more in a realm that was surveyed than fits into an answer.
    pub is_cut: bool,
}

/// What a node said when it was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TracedAnswer {
    /// What it has.
    Told,
    /// That its policy refuses the message or the call, and why.
    Refused(String),
    /// Nothing: its release does not know the question.
    TooOld,
    /// Nothing, as others ask it too much at the moment.
    Busy,
    /// Nothing, for this reason.
    Silent(String),
}

/// A subscription or a procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TracedEntry {
    /// In which realm.
    pub realm: Realm,
    /// A subscription's pattern, or the procedure.
    pub name: String,
    /// Whether it is a procedure.
    pub is_procedure: bool,
    /// What a procedure does, in its provider's words.
    pub description: String,
    /// A subscription's filter.
    pub filter: Option<String>,
    /// A subscription's queue group.
    pub group: Option<String>,
    /// Messages in its queue, or calls that run.
    pub waiting: u64,
    /// Messages that it lost, or calls that failed.
    pub lost: u64,
    /// Whether there is no room for another message or call.
    pub is_full: bool,
    /// Whether its own node's policy forbids it.
    pub is_barred: bool,
    /// Why it gets nothing of this; `None` if it does, or would.
    pub cause: Option<TraceCause>,
}

/// Why something does not arrive, and what there is in the mesh.
impl Node {
    /// What this node and up to 64 other members subscribe to and offer in a realm, in no order of nodes: as far as this node may know it,
    /// and up to 256 entries for each node.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let _rooms = node.subscribe("home.*").await?;
    /// let survey = node.survey(node.realm()).await?;
    /// assert_eq!(survey[0].entries[0].name, "home.*");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed). Nodes that do not answer say so in their row.
    pub fn survey(&self, realm: Realm) -> Answer<Vec<TracedNode>> {
        let node = self.clone();
        self.on_node(async move { Ok(inquiry::survey(&node, &realm).await) })
    }

    /// Has a subscription count as one that only looks on, such as that of a monitor: traces and surveys of all nodes leave it out, and what
    /// nobody else gets has not arrived.
    pub fn overlook(&self, subscription: &Subscription) {
        self.inner.core.traces.overlook(subscription.id());
    }

    /// Publishes a message, follows it to its subscribers, and says why it does not arrive, if it does not: a wrong name, a filter, a
    /// right, another realm, a full queue, a dead node. For that it asks up to 64 members what they have of this topic, or of one much
    /// like it.
    ///
    /// ```
    /// use macula::trace::{TraceCause, TraceOptions};
    /// use macula::{Node, Publish};
    ///
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = Node::builder().listen("127.0.0.1:0").start().await?;
    /// let _temperatures = node.subscribe("home.kitchen.temp").await?;
    /// let message = Publish::new("home.kitchen.temperature", "21.5")?;
    /// let trace = node.trace_publish(message, TraceOptions::default()).await?;
    /// let reason = trace.reasons.iter().find(|reason| reason.cause == TraceCause::Name).expect("it is told");
    /// assert_eq!(reason.instead.as_deref(), Some("home.kitchen.temp"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Publish`](crate::Error::Publish) if the message breaks a limit, or [`Error::Closed`](crate::Error::Closed). That it does
    /// not arrive is no error.
    pub fn trace_publish(&self, message: Publish, options: TraceOptions) -> Answer<Trace> {
        let node = self.clone();
        self.on_node(message::follow(node, message, options))
    }

    /// Makes a call, follows it to its provider, and says why it fails, if it does. What is cached does not count.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::CallRequest;
    /// use macula::trace::TraceOptions;
    ///
    /// let trace = node.trace_call(CallRequest::new("math.add".parse()?), TraceOptions::default()).await?;
    /// println!("{}", trace.summary);
    /// for reason in &trace.reasons {
    ///     println!("{}\n  try: {}", reason.text, reason.mend);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed). That the call fails is no error.
    pub fn trace_call(&self, request: CallRequest, options: TraceOptions) -> Answer<Trace> {
        let node = self.clone();
        self.on_node(call::follow(node, request, options))
    }
}
