//! Traces identify why a message or call does not arrive.

use std::num::NonZeroUsize;
use std::time::Duration;

use macula::authorization::Policy;
use macula::membership::Event;
use macula::pubsub::SubscribeOptions;
use macula::trace::{Trace, TraceCause, TraceOptions, TraceOutcome, TracedAnswer};
use macula::{Call, CallRequest, HandlerError, Node, Publish, Reply};
use macula_testkit::in_time;

use crate::support::{builder, wait_for_members};

/// Starts two connected nodes that are both in the realms `home` and `shop`.
async fn pair() -> [Node; 2] {
    let near = builder("near", None, None).realm("home").realm("shop").start().await.unwrap();
    let far = builder("far", None, Some(&near)).realm("home").realm("shop").start().await.unwrap();
    wait_for_members(&[&near, &far]).await;
    [near, far]
}

async fn trace(node: &Node, topic: &str, text: &'static str) -> Trace {
    let options = TraceOptions::default().within(Duration::from_millis(300));
    node.operator().trace_publish(Publish::new(topic, text).unwrap(), options).await.unwrap()
}

/// Returns the outcome and the first cause, and asserts that every reason has advice.
fn diagnosis(trace: &Trace) -> (TraceOutcome, Option<TraceCause>) {
    assert!(trace.reasons.iter().all(|reason| !reason.mend.is_empty()), "{trace:?}");
    (trace.outcome, trace.reasons.first().map(|reason| reason.cause))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_explains_undelivered_messages() {
    let [near, far] = pair().await;
    let mut temp = far.subscribe("home.temp").await.unwrap();
    let mut monitor = far.subscribe("#").await.unwrap();
    far.operator().hide_from_traces(&monitor);
    let consumer = tokio::spawn(async move { while temp.recv().await.is_some() {} });
    let observer = tokio::spawn(async move { while monitor.recv().await.is_some() {} });
    let arrived = trace(&near, "home.temp", "21").await;
    assert_eq!(diagnosis(&arrived), (TraceOutcome::Arrived, None), "{arrived:?}");

    let misspelt = trace(&near, "home.tmp", "21").await;
    assert_eq!(diagnosis(&misspelt), (TraceOutcome::Nobody, Some(TraceCause::Name)), "{misspelt:?}");

    let hot = SubscribeOptions::default().filter("json.celsius > 30").unwrap();
    let _hot = far.subscribe_in(far.realm(), "attic", hot).await.unwrap();
    let filtered = trace(&near, "attic", r#"{"celsius":20}"#).await;
    assert_eq!(diagnosis(&filtered), (TraceOutcome::Lost, Some(TraceCause::Filter)), "{filtered:?}");

    let shop = "shop".parse().unwrap();
    let _till = far.subscribe_in(shop, "till", SubscribeOptions::default()).await.unwrap();
    let elsewhere = trace(&near, "till", "1").await;
    assert_eq!(diagnosis(&elsewhere), (TraceOutcome::Nobody, Some(TraceCause::Realm)), "{elsewhere:?}");

    let short = SubscribeOptions { queue_messages: NonZeroUsize::MIN, ..SubscribeOptions::default() };
    let _unread = far.subscribe_in(far.realm(), "orders", short).await.unwrap();
    far.publish("orders", "1").await.unwrap();
    let full = trace(&near, "orders", "2").await;
    assert_eq!(diagnosis(&full), (TraceOutcome::Lost, Some(TraceCause::Full)), "{full:?}");

    far.operator().set_policy(Some(Policy::parse("test", "[everybody]\nsubscribe = [\"#\"]\n").unwrap()));
    let forbidden = trace(&near, "home.temp", "22").await;
    assert_eq!(diagnosis(&forbidden), (TraceOutcome::Lost, Some(TraceCause::Right)), "{forbidden:?}");
    let refused = |node: &macula::trace::TracedNode| matches!(node.answer, TracedAnswer::Refused(_));
    assert!(forbidden.nodes.iter().any(refused), "{forbidden:?}");
    assert!(
        trace(&near, "till", "1").await.reasons.iter().all(|reason| reason.instead.is_none()),
        "the policy should hide the subscription in the other realm"
    );

    far.operator().set_policy(None);
    [consumer, observer].iter().for_each(tokio::task::JoinHandle::abort);
    let mut events = near.member_events();
    // Dropping the node stops it without leaving the mesh, like a killed process.
    drop(far);
    let died = async { while !matches!(events.recv().await, Ok(Event::Confirmed(_))) {} };
    in_time("the failure is detected", died).await;
    let dead = trace(&near, "home.temp", "23").await;
    assert_eq!(diagnosis(&dead).1, Some(TraceCause::Dead), "{dead:?}");
    near.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_explains_failed_call_and_survey_lists_procedure() {
    let [near, far] = pair().await;
    let echo = |call: Call| async move { Ok::<_, HandlerError>(Reply::new(call.payload)) };
    let _registration = far.register("text.echo", echo).await.unwrap();
    let call = async |name: &str| {
        let request = CallRequest::new(name.parse().unwrap()).realm(near.realm()).payload("hi");
        near.operator().trace_call(request, TraceOptions::default()).await.unwrap()
    };
    let answered = call("text.echo").await;
    assert_eq!(diagnosis(&answered), (TraceOutcome::Arrived, None), "{answered:?}");
    assert_eq!(answered.reply.unwrap().unwrap().payload, "hi");
    let misspelt = call("text.ecco").await;
    assert_eq!(diagnosis(&misspelt), (TraceOutcome::Nobody, Some(TraceCause::Name)), "{misspelt:?}");
    assert_eq!(misspelt.reasons[0].instead.as_deref(), Some("text.echo"));

    let survey = near.operator().survey(near.realm()).await.unwrap();
    let offers = survey.iter().find(|node| node.id == far.node_id()).unwrap();
    assert!(offers.entries.iter().any(|entry| entry.is_procedure && entry.name == "text.echo"), "{survey:?}");
    near.shutdown().await;
    far.shutdown().await;
}
