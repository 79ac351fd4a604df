//! Tracing of a single message or call, to explain why it does not arrive.
//!
//! See [`Operator::trace_publish`](Operator::trace_publish), [`Operator::trace_call`](Operator::trace_call)
//! and [`Operator::survey`](Operator::survey). A trace sends only the topic or procedure name when it queries
//! other nodes, and they reveal only what their policy lets this node see.

mod scope;

use std::sync::Arc;
use std::time::Duration;

use macula_diagnostics::trace::{MeshView, TracedDurable, TracedMessage};
pub use macula_diagnostics::trace::{
    Trace, TraceCause, TraceOptions, TraceOutcome, TraceReason, TraceStage, TraceStep, TracedAnswer,
    TracedEntry, TracedNode,
};
use macula_membership::{Member, MemberState};
use macula_proto::{Name, NodeId, Realm};
use macula_pubsub::{Filter, Pattern, Payload, PublishError, Scope};
use macula_rpc::CallRequest;
use macula_stream::Backlog;

use crate::Operator;
use crate::node::readiness::Deadline;
use crate::node::wiring::discovery::Milestone;
use crate::{Answer, Node, Publish, Subscription};

/// Tracing and surveys.
impl Operator<'_> {
    /// Lists the subscriptions and procedures in a realm, on this node and on up to 64 other members.
    ///
    /// Each node reports up to 256 entries, and only those that its policy lets this node see. The nodes are
    /// in no particular order.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// let _rooms = node.subscribe("home.*").await?;
    /// let survey = node.operator().survey(node.realm()).await?;
    /// assert_eq!(survey[0].entries[0].name, "home.*");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down. A member that does not respond is
    /// reported in [`TracedNode::answer`].
    pub fn survey(self, realm: Realm) -> Answer<Vec<TracedNode>> {
        let node = self.node.clone();
        self.node
            .on_node(async move { Ok(node.inner.core.traces.survey(&NodeView(&node, None), realm).await) })
    }

    /// Hides a subscription, such as that of a monitor, from the traces and surveys of all nodes.
    ///
    /// A traced message that reaches only hidden subscriptions does not count as delivered.
    pub fn hide_from_traces(self, subscription: &Subscription) {
        self.node.inner.core.traces.hide(subscription.id());
    }

    /// Publishes a message, and reports which subscribers received it and why others did not.
    ///
    /// The trace queries up to 64 members for subscriptions to the same or a similar topic. It detects
    /// misspelled topics, filters, policies, mismatched realms, full queues and dead nodes. Matching durable
    /// subscriptions are reported too, but the message is not stored for them.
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
    /// let trace = node.operator().trace_publish(message, TraceOptions::default()).await?;
    /// let reason = trace.reasons.iter().find(|reason| reason.cause == TraceCause::Name).unwrap();
    /// assert_eq!(reason.instead.as_deref(), Some("home.kitchen.temp"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Publish`](crate::Error::Publish) if the message exceeds a limit, or
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down. A failed delivery is not an error.
    pub fn trace_publish(self, message: Publish, options: TraceOptions) -> Answer<Trace> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let bytes_max = node.operator().config().pubsub.payload_bytes_max;
            message.payload.check_within(bytes_max).map_err(PublishError::from)?;
            node.inner.discovery.reaches(Milestone::Joined, Deadline::After(options.within)).await;
            let realm = message.realm.unwrap_or_else(|| node.realm());
            let within = node.operator().scope().filter(|scope| !scope.may_leave(&realm, &message.topic));
            let view = NodeView(&node, within.map(Arc::as_ref));
            let mut durable = matching_durable(&node, &realm, &message.topic, &message.payload);
            durable.retain(|subscription| view.includes(&subscription.owner));
            let message = TracedMessage {
                realm,
                topic: message.topic,
                payload: message.payload,
                options: message.options,
                durable,
            };
            let mut trace = node.inner.core.traces.trace_publish(&view, message, options).await?;
            scope::explain(&node, &mut trace);
            Ok(with_names(&node, trace))
        })
    }

    /// Makes a call, and reports which provider answered or why the call failed. Cached replies are not used.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::CallRequest;
    /// use macula::trace::TraceOptions;
    ///
    /// let request = CallRequest::new("math.add".parse()?);
    /// let trace = node.operator().trace_call(request, TraceOptions::default()).await?;
    /// println!("{}", trace.summary);
    /// for reason in &trace.reasons {
    ///     println!("{}\n  try: {}", reason.text, reason.mend);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Closed`](crate::Error::Closed) if the node is shut down. A failed call is reported in the
    /// trace.
    pub fn trace_call(self, request: CallRequest, options: TraceOptions) -> Answer<Trace> {
        let node = self.node.clone();
        self.node.on_node(async move {
            let request = node.with_defaults(request);
            node.inner
                .discovery
                .reaches(Milestone::Joined, Deadline::After(request.timeout.unwrap_or(options.within)))
                .await;
            let trace = node.inner.core.traces.trace_call(&NodeView(&node, None), request, options).await;
            Ok(with_names(&node, trace))
        })
    }
}

/// Returns the unexpired durable subscriptions that match `topic`.
fn matching_durable(node: &Node, realm: &Realm, topic: &Name, payload: &Payload) -> Vec<TracedDurable> {
    let matches_topic =
        |pattern: &String| pattern.parse::<Pattern>().is_ok_and(|pattern| pattern.matches(topic));
    let is_match = |backlog: &Backlog| {
        backlog.realm == *realm && !backlog.is_expired() && backlog.patterns.iter().any(matches_topic)
    };
    let traced = |backlog: Backlog| {
        let filter = backlog.filter.as_ref().and_then(|filter| filter.parse::<Filter>().ok());
        TracedDurable {
            name: backlog.name,
            owner: backlog.owner,
            is_filtered: filter.is_some_and(|filter| !filter.accepts(payload)),
            is_full: backlog.is_full,
        }
    };
    node.operator().backlogs().into_iter().filter(is_match).map(traced).collect()
}

/// Adds names to the node ids that a trace quotes from the layers' errors.
fn with_names(node: &Node, mut trace: Trace) -> Trace {
    let reasons = trace.reasons.iter_mut().map(|reason| &mut reason.text);
    let failed_steps = trace.steps.iter_mut().filter(|step| !step.is_ok).map(|step| &mut step.text);
    for text in reasons.chain(failed_steps).chain([&mut trace.summary]) {
        *text = node.operator().with_names(text);
    }
    trace
}

/// Implements [`MeshView`] without adding the trait to the public API of [`Node`]. With a scope, it shows only that
/// scope's members.
struct NodeView<'a>(&'a Node, Option<&'a Scope>);

impl NodeView<'_> {
    fn includes(&self, id: &NodeId) -> bool {
        self.1.is_none_or(|scope| scope.has_member(id))
    }
}

impl MeshView for NodeView<'_> {
    fn members(&self) -> Vec<NodeId> {
        self.0.members().iter().map(Member::id).filter(|id| self.includes(id)).collect()
    }

    fn dead_members(&self) -> Vec<(NodeId, Duration)> {
        let dead =
            self.0.operator().gone_members().into_iter().filter(|member| member.state == MemberState::Dead);
        dead.filter(|member| self.includes(&member.id()))
            .map(|member| (member.id(), self.0.operator().since(member.since)))
            .collect()
    }

    fn has_left(&self) -> bool {
        self.0.operator().has_left()
    }

    fn join_failure(&self) -> Option<String> {
        self.0.operator().join_failure().map(|failure| failure.to_string())
    }

    fn cut_off(&self) -> Option<(String, &'static str)> {
        self.0.operator().cut_off().map(|outage| (outage.to_string(), macula_discovery::CutOff::ADVICE))
    }

    fn name_of(&self, id: &NodeId) -> Option<Arc<str>> {
        self.0.operator().mesh().label_of(id)
    }

    fn realms(&self) -> Vec<Realm> {
        self.0.operator().realms()
    }
}
