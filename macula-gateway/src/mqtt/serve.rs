//! The event loop of an established MQTT connection.
//!
//! Every idle client holds this loop's future, which is as large as its largest state. Large or rare futures
//! are therefore boxed, and packets are decoded and published in synchronous functions.

use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use macula::pubsub::durable::DurableError;
use macula::pubsub::{MESSAGE_ID, Turn};
use macula_gateway_core::client::Client;
use macula_gateway_core::client::throttle::Throttle;
use macula_gateway_core::clock;
use macula_gateway_core::delivery::{Delivery, SendRetained, Subscription};
use macula_gateway_core::error::is_forbidden;
use macula_gateway_core::exchanges::Begun;
use macula_gateway_core::hash::hash;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::message::{Origin, Routed};
use macula_gateway_core::publish::{Outgoing, PublishFailure};
use macula_gateway_core::session::{Attached, Next, SubscribeError};
use macula_mqtt::QoS;
use macula_mqtt::codec::{Fault, Frame, Reason, Version};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep_until, timeout};

use super::calls::{Calls, DirectMessage};
use super::in_order::InOrder;
use super::machine::{
    Destination, Machine, Message, Publishing, Refused, Request, SubscribeTarget, Subscriptions,
    Unsubscription,
};
use super::statistics::{self, Updates};
use super::transport::{PACKET_OVERHEAD_BYTES, Transport};

/// Maximum number of a client's messages being published concurrently. Reading pauses at this limit.
const WORK_MAX: usize = 64;

/// Maximum number of deliveries taken from the session at once.
const DELIVERIES_MAX: usize = 64;

/// Minimum interval between log lines about a client's rejected messages.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long a SUBSCRIBE waits for the client's earlier messages to be published.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed for flushing the final packets.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An established connection with its session and in-flight work.
pub(super) struct ClientConnection {
    hub: Arc<Hub>,
    client: Arc<Client>,
    attached: Arc<Attached>,
    machine: Machine,
    transport: Transport,
    /// Messages being published.
    work: InOrder<Published>,
    throttle: Throttle,
    /// PUBRECs being recorded in the session, each yielding its Packet Identifier.
    received: InOrder<u16>,
    /// PUBRELs being recorded in the session. `None` means that the session was taken over.
    released: InOrder<Option<u16>>,
    /// Allocated on first use, since few clients make or serve calls.
    calls: Option<Box<Calls>>,
    /// Allocated while the session subscribes to `$SYS` topics.
    statistics: Option<Box<Updates>>,
    /// Time of the last log line about a rejected message.
    last_logged: Option<Instant>,
    /// Set when publishing fails temporarily. That message and all later ones stay unacknowledged and the
    /// connection is closed, because clients only resend after reconnecting.
    is_stalled: bool,
    /// Set when a resent QoS 2 message has set a retained value again. The values that followed it are then set again too.
    repeats_values: bool,
    /// Set while the disk is failing, when messages for the gateway's own sessions bypass the outbox.
    bypasses_outbox: bool,
}

/// The result of publishing a client's message.
#[derive(Debug)]
struct Published {
    /// Holds back the client's later messages if this one was not sent and the client is going to resend it.
    turn: Option<Turn>,
    qos: QoS,
    packet_id: u16,
    reason: Reason,
    /// Description of the rejection, for the log.
    why: Option<String>,
    /// Whether the answer ends a QoS 2 exchange. Until it is sent, the client may resend the message, which must keep its id.
    ends_exchange: bool,
}

impl Published {
    fn new(qos: QoS, packet_id: u16, reason: Reason) -> Self {
        Self { turn: None, qos, packet_id, reason, why: None, ends_exchange: false }
    }

    /// Returns whether the client must resend the message.
    fn is_stalled(&self) -> bool {
        self.reason == Reason::ServerBusy && self.qos != QoS::AtMostOnce
    }
}

impl ClientConnection {
    pub(super) fn new(
        hub: Arc<Hub>,
        client: Arc<Client>,
        attached: Attached,
        machine: Machine,
        transport: Transport,
    ) -> Self {
        let has_statistics = !attached.subscriptions(statistics::is_wanted).is_empty();
        Self {
            hub,
            client,
            attached: Arc::new(attached),
            machine,
            transport,
            work: InOrder::default(),
            throttle: Throttle::default(),
            received: InOrder::default(),
            released: InOrder::default(),
            calls: None,
            statistics: has_statistics.then(Box::default),
            last_logged: None,
            is_stalled: false,
            repeats_values: false,
            bypasses_outbox: false,
        }
    }

    /// Serves the client until the connection closes, then finishes publishing its in-flight messages.
    pub(super) async fn run(mut self: Box<Self>) -> CloseReason {
        let Err(ended) = self.serve().await;
        Box::pin(self.close(ended)).await
    }

    async fn close(mut self: Box<Self>, mut ended: CloseReason) -> CloseReason {
        if self.client.revocation().is_some() {
            self.attached.drop_will();
            ended = CloseReason::Server(Reason::NotAuthorized);
        }
        self.log_close(&ended);
        if let Some(reason) = ended.reason() {
            self.machine.disconnect(reason, &mut self.transport.out);
        }
        // Best effort, since the client may have disconnected.
        let _ = timeout(CLOSE_TIMEOUT, self.transport.flush()).await;
        let Self { mut work, transport, attached, received, released, calls, client, .. } = *self;
        // Release the session first, so that the client can reconnect meanwhile.
        drop((attached, received, released, calls, transport));
        while !work.is_empty() {
            let published = work.next().await;
            if published.is_stalled() {
                work = InOrder::default();
            }
        }
        drop(client);
        ended
    }

    fn log_close(&self, ended: &CloseReason) {
        let why = match ended {
            CloseReason::Fault(fault) => fault.why,
            CloseReason::Server(Reason::KeepAliveTimeout) => "it was silent for 1.5 times its keep-alive",
            CloseReason::Server(Reason::ServerBusy) => {
                "a message could not be published, and has to be resent"
            }
            CloseReason::Server(Reason::ImplementationSpecific) => {
                "it has missed a message, or its will was published by mistake"
            }
            CloseReason::Server(Reason::SessionTakenOver) => {
                return self.hub.client_log.replaced(&self.client, &self.hub.clients);
            }
            CloseReason::Server(_) | CloseReason::Io(_) | CloseReason::Left => return,
        };
        self.hub.client_log.disconnected(&self.client, why);
    }

    async fn serve(&mut self) -> Result<Infallible, CloseReason> {
        let client = self.client.clone();
        let mut cancelled = pin!(client.ended().cancelled());
        let first = self.machine.deadline().unwrap_or_else(Instant::now);
        let mut silence = pin!(sleep_until(first));
        loop {
            self.take_packets().await?;
            if self.is_stalled {
                return Err(CloseReason::Server(Reason::ServerBusy));
            }
            // While the write buffer is full, deliveries stay queued in the session.
            let has_room = self.transport.has_room();
            let may_read = self.can_accept_packets();
            let mut deliveries = Vec::new();
            tokio::select! {
                biased;
                () = &mut cancelled => return Err(CloseReason::Server(self.disconnect_reason())),
                published = self.work.next() => {
                    self.answer(published);
                    while let Some(published) = self.work.try_next() {
                        self.answer(published);
                    }
                }
                packet_id = self.received.next() => self.machine.received(packet_id, &mut self.transport.out),
                packet_id = self.released.next() => self.release(packet_id),
                next = self.attached.next_or_unreleased(&mut deliveries, DELIVERIES_MAX), if has_room => {
                    self.send(next, &deliveries)?;
                }
                () = self.throttle.over() => {}
                message = next_call(self.calls.as_deref_mut()), if has_room => self.deliver_once(message),
                () = statistics_due(self.statistics.as_deref_mut()), if has_room => self.update_statistics(),
                turned = self.transport.turn(may_read) => turned?,
                () = &mut silence, if self.machine.deadline().is_some() => {
                    let now = Instant::now();
                    // Any incoming byte counts as activity. The Keep Alive cannot expire while reading is
                    // paused.
                    let is_read = may_read && self.transport.can_read();
                    self.machine.record_activity(if is_read { self.transport.last_read() } else { now });
                    match self.machine.deadline() {
                        Some(deadline) if deadline > now => silence.as_mut().reset(deadline),
                        _ => return Err(CloseReason::Server(Reason::KeepAliveTimeout)),
                    }
                }
            }
        }
    }

    fn can_accept_packets(&self) -> bool {
        !self.is_stalled
            // A later message would enter the outbox before the client resends the failed one.
            && !self.work.has_result(Published::is_stalled)
            && self.client.revocation().is_none()
            && !self.throttle.is_paused()
            && [self.work.len(), self.received.len(), self.released.len()].iter().all(|len| *len < WORK_MAX)
    }

    fn disconnect_reason(&self) -> Reason {
        if self.hub.stop.is_cancelled() { Reason::ShuttingDown } else { Reason::Administrative }
    }

    /// Handles buffered packets until none is left or backpressure applies.
    async fn take_packets(&mut self) -> Result<(), CloseReason> {
        let bytes_max = self.machine.payload_bytes_max + PACKET_OVERHEAD_BYTES;
        while self.can_accept_packets() && self.transport.has_room() {
            let Some(frame) = self.transport.frame(bytes_max)? else { return Ok(()) };
            let request = self.read(frame)?;
            if let Some(request) = request {
                self.handle(request).await?;
            }
            // Yield periodically so that a client that sends continuously cannot starve the others.
            consume_budget().await;
        }
        Ok(())
    }

    /// Decodes a packet, and counts it towards the rate limit unless it is an acknowledgement.
    fn read(&mut self, frame: Frame) -> Result<Option<Request>, Fault> {
        let now = Instant::now();
        let request = self.machine.read(&frame, now, clock::unix().as_secs(), &mut self.transport.out)?;
        if let Some(Request::Publish(_) | Request::Subscribe(_) | Request::Unsubscribe { .. }) = &request {
            self.throttle.count(&self.client, frame.bytes(), now);
        }
        Ok(request)
    }

    async fn handle(&mut self, request: Request) -> Result<(), CloseReason> {
        match request {
            Request::Publish(publishing) => {
                let is_clearing = publishing.is_clearing();
                if publishing.qos == QoS::ExactlyOnce
                    && self.attached.switch_ids(publishing.packet_id, publishing.dup)
                {
                    Box::pin(self.attached.persisted()).await;
                }
                if publishing.qos != QoS::AtMostOnce && self.has_outbox_recovered() {
                    // This message could overtake those that have bypassed the outbox.
                    Box::pin(self.settle()).await;
                }
                self.publish(*publishing);
                if is_clearing {
                    // Wait for this message, so that later ones cannot overtake it. It only enters the outbox
                    // once the value is cleared.
                    Box::pin(self.settle()).await;
                }
            }
            Request::Release(packet_id) => {
                let attached = self.attached.clone();
                let noting = async move { attached.released(packet_id).await.then_some(packet_id) };
                if let Some(packet_id) = self.released.begin(noting) {
                    self.release(packet_id);
                }
            }
            Request::Received { packet_id, number } => {
                let attached = self.attached.clone();
                let noting = async move {
                    attached.received(number).await;
                    packet_id
                };
                if let Some(packet_id) = self.received.begin(noting) {
                    self.machine.received(packet_id, &mut self.transport.out);
                }
            }
            Request::Taken(number) => {
                self.attached.acknowledge(number);
            }
            Request::Subscribe(subscriptions) => Box::pin(self.subscribe(subscriptions)).await,
            Request::Unsubscribe { packet_id, filters } => {
                let results: Vec<Reason> =
                    filters.into_iter().map(|filter| self.unsubscribe(filter)).collect();
                Box::pin(self.attached.persisted()).await;
                self.machine.unsubscribed(packet_id, &results, &mut self.transport.out);
            }
            Request::Leave { with_will, session_expiry } => {
                if let Some(session_expiry) = session_expiry {
                    self.attached.expire_after(session_expiry);
                }
                if !with_will {
                    self.attached.drop_will();
                }
                return Err(CloseReason::Left);
            }
        }
        Ok(())
    }

    /// Returns whether the outbox works again, after it was failing at the previous call.
    fn has_outbox_recovered(&mut self) -> bool {
        let is_failing = self.hub.node.operator().outbox_error().is_some();
        std::mem::replace(&mut self.bypasses_outbox, is_failing) && !is_failing
    }

    /// Sends PUBCOMP, unless the session was taken over.
    fn release(&mut self, packet_id: Option<u16>) {
        if let Some(packet_id) = packet_id {
            self.machine.released(packet_id, &mut self.transport.out);
        }
    }

    fn publish(&mut self, publishing: Publishing) {
        let Publishing { message, qos, packet_id, dup } = publishing;

        let mut exchange = None;
        if qos == QoS::ExactlyOnce && message.is_ok() {
            let is_resent_value = dup && message.as_ref().is_ok_and(|message| message.retain);
            if is_resent_value && self.repeats_values {
                self.attached.reopen(packet_id);
            }
            exchange = match self.attached.begin(packet_id, dup) {
                // The session was taken over. The client will resend on its new connection.
                None => return self.stall(),
                // A duplicate of a message that was already published.
                Some(Begun::Known) => {
                    return self.begin(ready(Published::new(qos, packet_id, Reason::Success)));
                }
                Some(Begun::Publish(exchange)) => Some(exchange),
            };
            self.repeats_values |= is_resent_value;
        }
        let reason = match message {
            Err(Refused { reason, why }) => {
                self.client.count_refusal();
                return self
                    .begin(ready(Published { why: Some(why), ..Published::new(qos, packet_id, reason) }));
            }
            Ok(Message { to: Destination::Topic(topic), mut payload, retain, lifetime }) => {
                let has_id = payload.headers.get(MESSAGE_ID).is_some();
                if let Some(exchange) = exchange.filter(|_| !has_id && self.attached.is_persistent()) {
                    let content = hash(&[topic.as_str().as_bytes(), &[0], &payload.bytes]);
                    payload = payload.id(&exchange.id(content));
                    if !dup {
                        self.attached.note_content(packet_id, content);
                    }
                }
                let turn = self.attached.turn(&topic);
                let session = self.attached.session();
                let outgoing = Outgoing {
                    topic,
                    payload,
                    retain,
                    lifetime,
                    qos,
                    session: Some(session.clone()),
                    turn: turn.clone(),
                };
                let hub = self.hub.clone();
                let client = self.client.clone();
                let version = self.machine.version;
                self.begin(async move {
                    let (reason, why) = publish(&hub, &client, version, outgoing).await;
                    let turn = (reason == Reason::ServerBusy).then_some(turn);
                    // This must be recorded before the client is acknowledged.
                    if let Some(exchange) = exchange.filter(|_| !reason.is_error()) {
                        session.upgrade().iter().for_each(|session| session.published(&exchange));
                    }
                    let ends_exchange = exchange.is_some() && reason.is_error();
                    Published { turn, qos, packet_id, reason, why, ends_exchange }
                });
                return;
            }
            Ok(Message { to: Destination::Procedure(procedure), payload, lifetime, .. }) => {
                // A repeated call could not be deduplicated, so mark it as published before it starts.
                exchange.iter().for_each(|exchange| self.attached.published(exchange));
                let calls = self.calls.get_or_insert_default();
                calls.call(&self.hub, &self.client, procedure, payload, lifetime)
            }
            Ok(Message { to: Destination::Caller(number), payload, .. }) => {
                self.calls.get_or_insert_default().answer(number, &payload)
            }
        };
        self.begin(ready(Published::new(qos, packet_id, reason)));
    }

    /// Abandons the in-flight messages, which would otherwise overtake those that the client resends.
    fn stall(&mut self) {
        self.is_stalled = true;
        self.work = InOrder::default();
    }

    fn begin(&mut self, work: impl Future<Output = Published> + Send + 'static) {
        if !self.is_stalled
            && let Some(published) = self.work.begin(work)
        {
            self.answer(published);
        }
    }

    /// Logs a rejected message, at info level at most once a minute.
    fn log_rejection(&mut self, why: &str) {
        if self.last_logged.is_some_and(|last| last.elapsed() < LOG_INTERVAL) {
            return tracing::debug!(why, "refused a client's message");
        }
        self.last_logged = Some(Instant::now());
        let user = self.client.user().escape_debug();
        let id = self.client.id.escape_debug();
        tracing::info!(%user, client = %id, why, "refused a client's message; further ones are not logged for a minute");
    }

    fn answer(&mut self, published: Published) {
        let is_stalled = published.is_stalled();
        let Published { turn: _turn, qos, packet_id, reason, why, ends_exchange } = published;
        if let Some(why) = why {
            self.log_rejection(&why);
        }
        if is_stalled {
            return self.stall();
        }
        if ends_exchange {
            self.attached.rejected(packet_id);
        }
        self.machine.answer(qos, packet_id, reason, &mut self.transport.out);
    }

    /// Makes the subscriptions concurrently. Deliveries pause meanwhile, because SUBACK must precede the
    /// first message.
    async fn subscribe(&mut self, subscriptions: Subscriptions) {
        // Finish the client's earlier publishes first, so that the subscription sees its retained messages.
        let _ = timeout(SETTLE_TIMEOUT, self.settle()).await;
        let Subscriptions { packet_id, wanted } = subscriptions;
        let count = wanted.len();
        let mut results = Vec::new();
        let mut work = InOrder::default();
        let mut for_statistics = Vec::new();
        for (index, wanted) in wanted.into_iter().enumerate() {
            // One packet can hold 200,000 filters.
            if (index + 1).is_multiple_of(WORK_MAX) {
                tokio::task::yield_now().await;
            }
            if work.len() >= WORK_MAX {
                results.push(work.next().await);
            }
            results.extend(match wanted {
                Ok(SubscribeTarget::Topics { wanted, granted }) => {
                    if statistics::is_wanted(&wanted) {
                        for_statistics.push((index, self.wants_retained(&wanted).then(|| wanted.clone())));
                    }
                    let attached = self.attached.clone();
                    let hub = self.hub.clone();
                    let client = self.client.clone();
                    work.begin(
                        async move { subscribe(&hub, &client, &attached, wanted).await.map(|()| granted) },
                    )
                }
                Ok(SubscribeTarget::Calls { procedure, granted }) => {
                    let calls = self.calls.get_or_insert_default();
                    let served = Box::pin(calls.serve(&self.hub, &self.client, procedure)).await;
                    work.begin(async move { served.map(|()| granted) })
                }
                Err(reason) => work.begin(async move { Err(reason) }),
            });
        }
        while results.len() < count {
            results.push(work.next().await);
        }
        self.machine.subscribed(packet_id, &results, &mut self.transport.out);
        for (_, retained) in for_statistics.into_iter().filter(|(index, _)| results[*index].is_ok()) {
            let updates = self.statistics.get_or_insert_default();
            // Values that do not fit in the write buffer follow with the next update.
            if let Some(wanted) = retained.filter(|_| self.transport.has_room()) {
                let deliveries = updates.retained(&self.hub, &self.client, &wanted);
                self.deliver(&deliveries);
            }
        }
    }

    /// Returns whether a subscription that is about to be made begins with retained values.
    fn wants_retained(&self, wanted: &Subscription) -> bool {
        match wanted.retained {
            SendRetained::Never | SendRetained::Unfinished => false,
            SendRetained::Always => true,
            SendRetained::IfNew => {
                self.attached.subscriptions(|known| known.place() == wanted.place()).is_empty()
            }
        }
    }

    /// Sends the `$SYS` values that have changed, or stops the updates if no subscription needs them.
    fn update_statistics(&mut self) {
        let subscriptions = self.attached.subscriptions(statistics::is_wanted);
        if subscriptions.is_empty() {
            self.statistics = None;
        } else if let Some(updates) = &mut self.statistics {
            let deliveries = updates.changed(&self.hub, &self.client, &subscriptions);
            self.deliver(&deliveries);
        }
    }

    async fn settle(&mut self) {
        while !self.work.is_empty() {
            let published = self.work.next().await;
            self.answer(published);
        }
    }

    fn unsubscribe(&mut self, filter: Result<Unsubscription, Reason>) -> Reason {
        let was_there = match filter {
            Ok(Unsubscription::Topics { pattern, group }) => {
                self.attached.unsubscribe(&pattern, group.as_ref())
            }
            Ok(Unsubscription::Calls(procedure)) => {
                self.calls.as_mut().is_some_and(|calls| calls.stop_serving(&procedure))
            }
            Err(reason) => return reason,
        };
        if was_there { Reason::Success } else { Reason::NoSubscriptionExisted }
    }

    /// Sends what the session has for the client. Fails if the connection has to close.
    fn send(&mut self, next: Next, deliveries: &[Delivery]) -> Result<(), CloseReason> {
        match next {
            Next::Deliveries => self.deliver(deliveries),
            Next::Unreleased(packet_ids) => {
                packet_ids.into_iter().for_each(|id| self.machine.received(id, &mut self.transport.out));
            }
            Next::End if self.attached.is_current() => {
                return Err(CloseReason::Server(Reason::ImplementationSpecific));
            }
            Next::End => return Err(CloseReason::Server(Reason::SessionTakenOver)),
        }
        Ok(())
    }

    fn deliver(&mut self, deliveries: &[Delivery]) {
        let now = clock::unix().as_secs();
        for delivery in deliveries {
            if self.machine.deliver(delivery, now, &mut self.transport.out) {
                self.client.count_out(delivery.message.payload.bytes.len());
            } else if delivery.qos != QoS::AtMostOnce {
                self.attached.acknowledge(delivery.number);
            }
        }
    }

    /// Sends a QoS 0 message directly to this connection, bypassing the session.
    fn deliver_once(&mut self, (topic, payload): DirectMessage) {
        let origin = Origin { publisher: self.hub.node.node_id(), epoch: 0, sequence: 0 };
        self.deliver(&[Delivery {
            number: 0,
            message: Arc::new(Routed::new(topic, payload, origin)),
            qos: QoS::AtMostOnce,
            retain: false,
            repeated: false,
            identifiers: Arc::default(),
        }]);
    }
}

fn next_call(mut calls: Option<&mut Calls>) -> impl Future<Output = DirectMessage> {
    poll_fn(move |context| calls.as_mut().map_or(Poll::Pending, |calls| calls.poll_next(context)))
}

fn statistics_due(mut updates: Option<&mut Updates>) -> impl Future<Output = ()> {
    poll_fn(move |context| updates.as_mut().map_or(Poll::Pending, |updates| updates.poll_due(context)))
}

async fn subscribe(
    hub: &Hub,
    client: &Client,
    attached: &Attached,
    wanted: Subscription,
) -> Result<(), Reason> {
    let pattern = wanted.pattern.clone();
    let Err(error) = attached.subscribe(wanted).await else { return Ok(()) };
    hub.client_log.refused_subscription(client, pattern.as_str(), &error);
    match error {
        SubscribeError::Forbidden(_) if acknowledges_forbidden_subscriptions(hub) => Ok(()),
        SubscribeError::Forbidden(_) => Err(Reason::NotAuthorized),
        SubscribeError::Mesh(error) if is_forbidden(&error) => Err(Reason::NotAuthorized),
        SubscribeError::Full(_) | SubscribeError::Quota(_) => Err(Reason::QuotaExceeded),
        SubscribeError::Mesh(macula::Error::Durable(DurableError::TooManySubscriptions)) => {
            Err(Reason::QuotaExceeded)
        }
        SubscribeError::Mesh(_) | SubscribeError::Displaced => Err(Reason::Unspecified),
    }
}

fn acknowledges_forbidden_subscriptions(hub: &Hub) -> bool {
    let config = hub.node.operator().config();
    // Without filtering, a partly allowed subscription is forbidden too, and its client would miss allowed messages.
    config.gateway.acknowledge_forbidden_subscriptions && config.gateway.filter_subscriptions
}

async fn publish(
    hub: &Hub,
    client: &Client,
    version: Version,
    outgoing: Outgoing,
) -> (Reason, Option<String>) {
    // PUBREC only reports acceptance or rejection, never No Matching Subscribers.
    let counts_recipients = outgoing.qos != QoS::ExactlyOnce;
    let topic = outgoing.topic.clone();
    match hub.publish_local_first(client, outgoing).await {
        Ok(reached) if counts_recipients && reached.recipients == 0 => (Reason::NoMatchingSubscribers, None),
        Ok(_) => (Reason::Success, None),
        Err(error) => {
            let reason = match &error {
                // The connection is closing. Leave the message unacknowledged, because MQTT 3.1.1 has no
                // negative acknowledgement.
                PublishFailure::Forbidden(error) if error.revocation.is_some() => Reason::ServerBusy,
                PublishFailure::Forbidden(_) => Reason::NotAuthorized,
                PublishFailure::Mesh(error) if is_forbidden(error) => Reason::NotAuthorized,
                _ if error.is_temporary() => Reason::ServerBusy,
                PublishFailure::Rejected(_) => Reason::ImplementationSpecific,
                // Only MQTT 5 can report the failure, which lets the client continue with its other messages.
                _ if error.is_storage_failure() && version != Version::V5 => Reason::ServerBusy,
                PublishFailure::Mesh(_)
                | PublishFailure::Unresolved
                | PublishFailure::NotStored
                | PublishFailure::Overloaded => Reason::Unspecified,
            };
            if reason == Reason::NotAuthorized {
                let topic = macula_mqtt::topics::topic(topic.as_str());
                hub.client_log.denials.note_message(topic, hub.node.operator().policy_generation());
            }
            (reason, Some(error.to_string()))
        }
    }
}

/// The reason a connection was closed.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// The connection failed or was closed without DISCONNECT.
    Io(io::Error),
    /// The client violated the protocol or was refused.
    Fault(Fault),
    /// The gateway closed the connection.
    Server(Reason),
    /// The client sent DISCONNECT.
    Left,
}

impl CloseReason {
    /// Returns the Reason Code to send to the client, if any.
    fn reason(&self) -> Option<Reason> {
        match self {
            Self::Fault(fault) => Some(fault.reason),
            Self::Server(reason) => Some(*reason),
            Self::Io(_) | Self::Left => None,
        }
    }
}

impl From<io::Error> for CloseReason {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<Fault> for CloseReason {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}
