//! The `Subscription` type.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use juniper::graphql_subscription;
use macula::authorization::Right;
use macula::pubsub::Pattern;
use macula::pubsub::spelling::Spelling;
use macula_http::Failure;
use macula_proto::erase::BoxFuture;
use tokio::task::coop::consume_budget;

use super::message::{Delivery, DurableDelivery, Message};
use super::state::{State, StateKind};
use super::unsigned;
use crate::http::DurableWindows;
use crate::http::consumer::{Consumed, Consumer, Window};
use crate::http::graphql::context::{Caller, Context};
use crate::http::graphql::errors::ResolverError;
use crate::http::graphql::scalars::{Long, Scalar};
use crate::http::request::{pattern, while_allowed};
use crate::http::session::SingleSubscription;
use crate::http::state::{StateWatch, location};

pub(in crate::http::graphql) struct Subscription;

type Events<T> = BoxStream<'static, Result<T, ResolverError>>;

/// A subscription that is being opened.
///
/// The resolvers must await only boxed futures. The macro gives them lifetime bounds, with which the compiler does not
/// cache its proofs that a future is `Send`, and proving it for these futures would take half a minute.
type Opening<'a, T> = BoxFuture<'a, Result<Events<T>, ResolverError>>;

#[graphql_subscription(context = Context, scalar = Scalar)]
impl Subscription {
    /// Streams the messages of a topic or pattern.
    async fn messages(
        context: &Context,
        pattern: String,
        #[graphql(description = "A queue group. Each message goes to one of its members.")] group: Option<
            String,
        >,
        #[graphql(default = false, description = "Starts with the retained values. Not valid with `group`.")]
        retained: Option<bool>,
    ) -> Result<Events<Delivery>, ResolverError> {
        LiveMessages::events(&context.caller, pattern, group, retained.unwrap_or_default()).await
    }

    /// Streams the messages of a durable subscription, and creates it if necessary. Delivery pauses while 1,000
    /// messages or 1 MiB are unacknowledged.
    async fn durable_messages(
        context: &Context,
        name: String,
        pattern: String,
        #[graphql(
            description = "Acknowledges all messages up to this sequence number, and resumes after it."
        )]
        after: Option<Long>,
    ) -> Result<Events<DurableDelivery>, ResolverError> {
        let after = after.map_or(Ok(0), |after| unsigned("after", after))?;
        DurableMessages::events(&context.caller, name, pattern, after).await
    }

    /// Streams a shared state object: at first and after each change, or null while it does not exist. Changes in
    /// quick succession may be merged.
    async fn state(
        context: &Context,
        name: String,
        #[graphql(description = "Required only if several objects share the name.")] kind: Option<StateKind>,
    ) -> Result<Events<Option<State>>, ResolverError> {
        StateChanges::events(&context.caller, name, kind).await
    }
}

/// The origin of a subscription's events.
trait Source: Send + 'static {
    type Event;

    /// Waits for the next event. An error ends the subscription.
    fn next(&mut self, caller: &Caller) -> impl Future<Output = Result<Self::Event, Failure>> + Send;
}

fn events<S: Source>(caller: &Caller, source: Result<S, Failure>) -> Result<Events<S::Event>, ResolverError> {
    let source = source.map_err(|failure| caller.error(failure))?;
    let next = |(caller, mut source): (Caller, S)| async move {
        // Yield periodically, so that a long queue cannot starve other clients.
        consume_budget().await;
        let event = source.next(&caller).await.map_err(|failure| caller.error(failure));
        Some((event, (caller, source)))
    };
    Ok(stream::unfold((caller.clone(), source), next).boxed())
}

/// Refuses a subscription that consumes messages if it came in a `GET` request.
fn require_post(caller: &Caller, what: &str) -> Result<(), Failure> {
    if caller.is_get {
        return Err(Failure::invalid(format!("{what} needs a POST request or a WebSocket")));
    }
    Ok(())
}

struct LiveMessages {
    session: SingleSubscription,
    spelling: Spelling,
}

impl LiveMessages {
    fn events(
        caller: &Caller,
        pattern: String,
        group: Option<String>,
        retained: bool,
    ) -> Opening<'_, Delivery> {
        Box::pin(async move { events(caller, Self::open(caller, &pattern, group, retained).await) })
    }

    async fn open(
        caller: &Caller,
        pattern: &str,
        group: Option<String>,
        retained: bool,
    ) -> Result<Self, Failure> {
        if group.is_some() {
            require_post(caller, "a queue group")?;
        }
        let session = SingleSubscription::open(&caller.hub, &caller.client, pattern, group, retained).await?;
        Ok(Self { session, spelling: caller.hub.node.operator().spelling_for(pattern) })
    }
}

impl Source for LiveMessages {
    type Event = Delivery;

    async fn next(&mut self, caller: &Caller) -> Result<Delivery, Failure> {
        let delivery = self.session.next().await?;
        let routed = &delivery.message;
        caller.client.count_out(routed.payload.bytes.len());
        let message = Message::new(&routed.topic, &routed.payload, self.spelling, delivery.retain);
        Ok(Delivery { message, lost: self.session.lost() })
    }
}

struct DurableMessages {
    consumer: Consumer,
    pattern: Pattern,
    spelling: Spelling,
}

impl DurableMessages {
    fn events(caller: &Caller, name: String, pattern: String, after: u64) -> Opening<'_, DurableDelivery> {
        Box::pin(async move { events(caller, Self::open(caller, &name, &pattern, after).await) })
    }

    async fn open(caller: &Caller, name: &str, wanted: &str, after: u64) -> Result<Self, Failure> {
        require_post(caller, "a durable subscription")?;
        let Caller { hub, client, .. } = caller;
        let pattern = pattern(wanted)?;
        let window = Arc::<Window>::default();
        let consumer =
            Consumer::attach(hub, client.clone(), name, pattern.clone(), None, after, window.clone()).await?;
        hub.service::<DurableWindows>().insert(client, name, &window);
        Ok(Self { consumer, pattern, spelling: hub.node.operator().spelling_for(wanted) })
    }
}

impl Source for DurableMessages {
    type Event = DurableDelivery;

    async fn next(&mut self, caller: &Caller) -> Result<DurableDelivery, Failure> {
        let spelling = self.spelling;
        let convert = |message: &macula::Message| (message.sequence, Message::of_durable(message, spelling));
        let Consumed { lost, message } = tokio::select! {
            consumed = self.consumer.next(convert) => consumed?,
            forbidden = caller.hub.until_forbidden(&caller.client, self.pattern.as_str()) => return Err(forbidden.into()),
        };
        let (sequence, message) = message.unzip();
        Ok(DurableDelivery { message, sequence, lost })
    }
}

struct StateChanges(StateWatch);

impl StateChanges {
    fn events(caller: &Caller, name: String, kind: Option<StateKind>) -> Opening<'_, Option<State>> {
        Box::pin(async move {
            let location = location(name, kind.map(StateKind::parameter));
            events(caller, StateWatch::open(&caller.hub, &caller.client, location).await.map(Self))
        })
    }
}

impl Source for StateChanges {
    type Event = Option<State>;

    async fn next(&mut self, caller: &Caller) -> Result<Option<State>, Failure> {
        let name = self.0.location.name.clone();
        let current = while_allowed(&caller.hub, &caller.client, Right::State, &name, self.0.next()).await?;
        Ok(current.and_then(State::of))
    }
}
