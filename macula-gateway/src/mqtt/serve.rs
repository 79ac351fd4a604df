//! A connection whose client has been let in.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use macula::{MESSAGE_ID, Name};
use tokio::task::coop::consume_budget;
use tokio::time::{sleep_until, timeout, timeout_at};

use super::Ended;
use super::calls::{Calls, Letter};
use super::codec::Reason;
use super::in_order::InOrder;
use super::link::{Link, PACKET_BYTES_MAX};
use super::machine::{
    Destination, Machine, Message, Publishing, Refused, Request, Subscription, Subscriptions, Unsubscription,
};
use super::pace::Pace;
use super::statistics;
use crate::client::Client;
use crate::error::is_forbidden;
use crate::hub::Hub;
use crate::publish::{Outgoing, PublishFailure};
use crate::router::{Origin, Routed, hash};
use crate::session::{Attached, Begun, Delivery, Exchange, Quality, Session, SubscribeError, Wanted};
use crate::throttle::Throttle;

/// Most messages of a client that are on their way into the mesh. It is not read from meanwhile.
const WORK_MAX: usize = 64;

/// Most deliveries that are taken from the session at once.
const DELIVERIES_MAX: usize = 64;

/// How often the log says that a client's messages are refused.
const COMPLAINT_EVERY: Duration = Duration::from_secs(60);

/// How long a subscription waits for what its client has published before.
const SETTLING_MAX: Duration = Duration::from_secs(1);

/// How long a message that is to arrive waits for the node to join its mesh.
const JOINING_MAX: Duration = Duration::from_secs(10);

/// How long a client may take to read why its connection ends.
const FAREWELL_MAX: Duration = Duration::from_secs(2);

/// See the module.
pub(super) struct Served {
    hub: Arc<Hub>,
    client: Arc<Client>,
    attached: Arc<Attached>,
    machine: Machine,
    link: Link,
    /// Messages on their way into the mesh.
    work: InOrder<Published>,
    pace: Pace,
    throttle: Throttle,
    /// Deliveries of which the session notes that the client has them, by their packet identifiers.
    received: InOrder<u16>,
    /// Packet identifiers of which the session notes that the client may use them again; `None`: another connection has the session.
    released: InOrder<Option<u16>>,
    /// Few clients have calls.
    calls: Option<Box<Calls>>,
    /// When the log last said that a message is refused.
    complained: Option<Instant>,
    /// The mesh could not take a message for the time being. Neither that one nor a later one is answered, and the connection ends: only
    /// then does a client send them again.
    is_stalled: bool,
    /// The node is known to have joined its mesh, or to have none to join.
    has_arrived: bool,
}

/// What became of a client's message.
#[derive(Debug)]
struct Published {
    /// The topic, if it was retained: others wait for it.
    retained: Option<Name>,
    qos: Quality,
    packet_id: u16,
    reason: Reason,
    /// Why it is refused, for the log.
    why: Option<String>,
}

impl Published {
    fn new(qos: Quality, packet_id: u16, reason: Reason) -> Self {
        Self { retained: None, qos, packet_id, reason, why: None }
    }

    /// Whether the client is to send it again.
    fn is_stalled(&self) -> bool {
        self.reason == Reason::ServerBusy && self.qos != Quality::AtMostOnce
    }
}

impl Served {
    pub(super) fn new(
        hub: Arc<Hub>,
        client: Arc<Client>,
        attached: Attached,
        machine: Machine,
        link: Link,
    ) -> Self {
        let (work, pace, throttle, received, released) = Default::default();
        Self {
            hub,
            client,
            attached: Arc::new(attached),
            machine,
            link,
            work,
            pace,
            throttle,
            received,
            released,
            calls: None,
            complained: None,
            is_stalled: false,
            has_arrived: false,
        }
    }

    /// Serves the client until its connection ends, and then finishes what it began.
    pub(super) async fn run(mut self: Box<Self>) -> Ended {
        let Err(mut ended) = self.serve().await;
        if self.client.revocation().is_some() {
            self.attached.drop_will();
            ended = Ended::Told(Reason::NotAuthorized);
        }
        if let Some(reason) = ended.reason() {
            self.machine.disconnect(reason, &mut self.link.out);
        }
        // An error: the client is gone already.
        let _ = timeout(FAREWELL_MAX, self.link.flush()).await;
        let Self { mut work, link, attached, received, released, calls, client, .. } = *self;
        // The session is free for the client's next connection.
        drop((attached, received, released, calls, link));
        while !work.is_empty() && !work.next().await.is_stalled() {}
        drop(client);
        ended
    }

    async fn serve(&mut self) -> Result<Infallible, Ended> {
        let client = self.client.clone();
        let mut told_to_go = pin!(client.ended().cancelled());
        let first = self.machine.deadline().unwrap_or_else(Instant::now);
        let mut silence = pin!(sleep_until(first.into()));
        loop {
            self.take_packets().await?;
            if self.is_stalled {
                return Err(Ended::Told(Reason::ServerBusy));
            }
            // Without room, the client's messages stay in its session.
            let has_room = self.link.has_room();
            let may_read = self.is_idle_enough();
            let mut deliveries = Vec::new();
            tokio::select! {
                biased;
                () = &mut told_to_go => return Err(Ended::Told(self.why_told())),
                published = self.work.next() => self.answer(published),
                packet_id = self.received.next() => self.machine.received(packet_id, &mut self.link.out),
                packet_id = self.released.next() => self.release(packet_id),
                count = self.attached.next(&mut deliveries, DELIVERIES_MAX), if has_room => {
                    if count == 0 {
                        return Err(Ended::Told(Reason::SessionTakenOver));
                    }
                    self.deliver(&deliveries);
                }
                () = self.throttle.over() => {}
                message = next_call(&mut self.calls), if has_room => self.deliver_once(message, false),
                turned = self.link.turn(may_read) => turned?,
                () = &mut silence, if self.machine.deadline().is_some() => {
                    let now = Instant::now();
                    // Any byte counts, and a client that is not being read cannot be heard.
                    let is_read = may_read && self.link.can_read();
                    self.machine.hear(if is_read { self.link.last_read() } else { now });
                    match self.machine.deadline() {
                        Some(deadline) if deadline > now => silence.as_mut().reset(deadline.into()),
                        _ => return Err(Ended::Told(Reason::KeepAliveTimeout)),
                    }
                }
            }
        }
    }

    fn is_idle_enough(&self) -> bool {
        !self.is_stalled
            && self.client.revocation().is_none()
            && !self.throttle.is_paused()
            && [self.work.len(), self.received.len(), self.released.len()].iter().all(|len| *len < WORK_MAX)
    }

    fn why_told(&self) -> Reason {
        if self.hub.stop.is_cancelled() { Reason::ShuttingDown } else { Reason::Administrative }
    }

    /// Handles what has come, as far as there is room for the consequences.
    async fn take_packets(&mut self) -> Result<(), Ended> {
        while self.is_idle_enough() && self.link.has_room() {
            let Some(frame) = self.link.frame(PACKET_BYTES_MAX)? else { return Ok(()) };
            let now = Instant::now();
            if let Some(request) = self.machine.read(&frame, now, unix(), &mut self.link.out)? {
                // Confirmations of what it got are no messages of the client.
                if let Request::Publish(_) | Request::Subscribe(_) | Request::Unsubscribe { .. } = &request {
                    self.throttle.count(&self.client, frame.bytes(), now);
                }
                self.handle(request).await?;
            }
            // A client that sends without end always has a packet: others have their turn as well.
            consume_budget().await;
        }
        Ok(())
    }

    async fn handle(&mut self, request: Request) -> Result<(), Ended> {
        match request {
            Request::Publish(publishing) => self.publish(*publishing).await,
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
                    self.machine.received(packet_id, &mut self.link.out);
                }
            }
            Request::Taken(number) => {
                self.attached.taken(number);
            }
            // Rare, and large.
            Request::Subscribe(subscriptions) => Box::pin(self.subscribe(subscriptions)).await,
            Request::Unsubscribe { packet_id, filters } => {
                let results: Vec<Reason> =
                    filters.into_iter().map(|filter| self.unsubscribe(filter)).collect();
                self.attached.remembered().await;
                self.machine.unsubscribed(packet_id, &results, &mut self.link.out);
            }
            Request::Leave { with_will, session_expiry } => {
                if let Some(session_expiry) = session_expiry {
                    self.attached.expire_after(session_expiry);
                }
                if !with_will {
                    self.attached.drop_will();
                }
                return Err(Ended::Left);
            }
        }
        Ok(())
    }

    /// The client may use a packet identifier again.
    fn release(&mut self, packet_id: Option<u16>) {
        if let Some(packet_id) = packet_id {
            self.machine.released(packet_id, &mut self.link.out);
        }
    }

    async fn publish(&mut self, publishing: Publishing) {
        let Publishing { message, qos, packet_id, is_repeated } = publishing;
        if qos != Quality::AtMostOnce && !self.has_arrived {
            // Large, and needed once.
            Box::pin(self.arrive()).await;
        }
        if self.is_stalled {
            return;
        }
        let mut exchange = None;
        if qos == Quality::ExactlyOnce && message.is_ok() {
            exchange = match self.attached.begin(packet_id, is_repeated) {
                // Another connection has the session. The client sends the message there.
                None => return,
                // It was published when it came for the first time.
                Some(Begun::Known) => {
                    return self.begin(ready(Published::new(qos, packet_id, Reason::Success)));
                }
                Some(Begun::Publish(exchange)) => Some(exchange),
            };
        }
        let reason = match message {
            Err(Refused { reason, why }) => {
                self.client.count_refusal();
                return self
                    .begin(ready(Published { why: Some(why), ..Published::new(qos, packet_id, reason) }));
            }
            Ok(Message { to: Destination::Topic(topic), mut payload, retain, lifetime }) => {
                let has_id = payload.headers.get(MESSAGE_ID).is_some();
                if let Some(exchange) = exchange.filter(|_| !has_id && self.attached.is_lasting()) {
                    let content = hash(&[topic.as_str().as_bytes(), &[0], &payload.bytes]);
                    payload = payload.id(&exchange.id(content));
                }
                let is_to_come = |until: &Instant| *until > Instant::now();
                while let Some(until) = self.pace.waits_until(&topic).filter(is_to_come) {
                    if let Ok(published) = timeout_at(until.into(), self.work.next()).await {
                        self.answer(published);
                    }
                }
                let retained = retain.then(|| topic.clone());
                retained.iter().for_each(|topic| self.pace.begin(topic.clone(), Instant::now()));
                let session = self.attached.session();
                let attached = Arc::downgrade(&self.attached);
                let outgoing = Outgoing {
                    topic,
                    payload,
                    retain,
                    lifetime,
                    quality: qos,
                    session: Some(session.clone()),
                };
                let hub = self.hub.clone();
                let client = self.client.clone();
                return self.begin(async move {
                    let (reason, why) = publish(&hub, &client, outgoing).await;
                    if let Some(exchange) = exchange {
                        settle(&exchange, reason, &session, &attached).await;
                    }
                    Published { retained, qos, packet_id, reason, why }
                });
            }
            Ok(Message { to: Destination::Procedure(procedure), payload, lifetime, .. }) => {
                // Nobody would recognise a second one.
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

    /// Waits until the node has joined. Messages that each waited for that by themselves would go on in any order.
    async fn arrive(&mut self) {
        self.has_arrived = timeout(JOINING_MAX, self.hub.node.arrived()).await.is_ok();
        if !self.has_arrived {
            self.complain("this node has not joined its mesh yet");
            self.stall();
        }
    }

    /// Gives up what is under way: it would overtake what the client sends again.
    fn stall(&mut self) {
        (self.is_stalled, self.work) = (true, InOrder::default());
    }

    fn begin(&mut self, work: impl Future<Output = Published> + Send + 'static) {
        if !self.is_stalled
            && let Some(published) = self.work.begin(work)
        {
            self.answer(published);
        }
    }

    /// Says once a minute why messages of this client are refused.
    fn complain(&mut self, why: &str) {
        if self.complained.is_some_and(|last| last.elapsed() < COMPLAINT_EVERY) {
            return tracing::debug!(why, "refused a client's message");
        }
        self.complained = Some(Instant::now());
        let user = self.client.user().escape_debug();
        let id = self.client.id.escape_debug();
        tracing::info!(%user, client = %id, why, "refused a client's message; further ones are not logged for a minute");
    }

    fn answer(&mut self, published: Published) {
        let is_stalled = published.is_stalled();
        let Published { retained, qos, packet_id, reason, why } = published;
        if let Some(why) = why {
            self.complain(&why);
        }
        if let Some(topic) = retained {
            self.pace.published(&topic);
        }
        if is_stalled {
            return self.stall();
        }
        self.machine.answer(qos, packet_id, reason, &mut self.link.out);
    }

    /// Subscribes to all at the same time. The client gets nothing meanwhile: the answer has to come before the first message.
    async fn subscribe(&mut self, subscriptions: Subscriptions) {
        // What the client has published before counts as published before: retained messages, say.
        let _ = timeout(SETTLING_MAX, self.settle()).await;
        let Subscriptions { packet_id, wanted } = subscriptions;
        let count = wanted.len();
        let mut results = Vec::new();
        let mut work = InOrder::default();
        let mut statistics = Vec::new();
        for (index, wanted) in wanted.into_iter().enumerate() {
            if work.len() >= WORK_MAX {
                results.push(work.next().await);
            }
            results.extend(match wanted {
                Ok(Subscription::Topics { wanted, granted }) => {
                    let asked = statistics::of(&self.hub, &wanted.pattern);
                    statistics.extend(asked.into_iter().map(|statistic| (index, statistic)));
                    let attached = self.attached.clone();
                    work.begin(async move { subscribe(&attached, wanted).await.map(|()| granted) })
                }
                Ok(Subscription::Calls { procedure, granted }) => {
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
        self.machine.subscribed(packet_id, &results, &mut self.link.out);
        for (index, statistic) in statistics {
            if results[index].is_ok() {
                self.deliver_once(statistic, true);
            }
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

    fn deliver(&mut self, deliveries: &[Delivery]) {
        let now = unix();
        for delivery in deliveries {
            if self.machine.deliver(delivery, now, &mut self.link.out) {
                self.client.count_out(delivery.message.payload.bytes.len());
            } else if delivery.quality != Quality::AtMostOnce {
                self.attached.taken(delivery.number);
            }
        }
    }

    /// Sends a message that is for this connection alone.
    fn deliver_once(&mut self, (topic, payload): Letter, retain: bool) {
        let origin = Origin { publisher: self.hub.node.node_id(), epoch: 0, sequence: 0 };
        self.deliver(&[Delivery {
            number: 0,
            message: Arc::new(Routed::new(topic, payload, origin)),
            quality: Quality::AtMostOnce,
            retain,
            repeated: false,
            identifiers: Arc::default(),
        }]);
    }
}

async fn next_call(calls: &mut Option<Box<Calls>>) -> Letter {
    match calls {
        Some(calls) => calls.next().await,
        None => pending().await,
    }
}

async fn subscribe(attached: &Attached, wanted: Wanted) -> Result<(), Reason> {
    let pattern = wanted.pattern.clone();
    attached.subscribe(wanted).await.map_err(|error| {
        tracing::info!(%pattern, %error, "a client's subscription is refused");
        match error {
            SubscribeError::Forbidden(_) => Reason::NotAuthorized,
            SubscribeError::Mesh(error) if is_forbidden(&error) => Reason::NotAuthorized,
            SubscribeError::Full(_) | SubscribeError::Quota(_) => Reason::QuotaExceeded,
            SubscribeError::Mesh(_) | SubscribeError::Displaced => Reason::Unspecified,
        }
    })
}

async fn publish(hub: &Hub, client: &Client, outgoing: Outgoing) -> (Reason, Option<String>) {
    // What is to come exactly once is refused or received; whoever wants it is another matter.
    let counts_takers = outgoing.quality != Quality::ExactlyOnce;
    match hub.publish(client, outgoing).await {
        Ok(reached) if counts_takers && reached.takers == 0 => (Reason::NoMatchingSubscribers, None),
        Ok(_) => (Reason::Success, None),
        Err(error) => {
            let reason = match &error {
                // The connection is ending. Leave the message unacknowledged, because MQTT 3.1.1 cannot refuse it.
                PublishFailure::Forbidden(error) if error.revocation.is_some() => Reason::ServerBusy,
                PublishFailure::Forbidden(_) => Reason::NotAuthorized,
                PublishFailure::Mesh(error) if is_forbidden(error) => Reason::NotAuthorized,
                _ if error.is_temporary() => Reason::ServerBusy,
                PublishFailure::Mesh(_) | PublishFailure::Unresolved => Reason::Unspecified,
            };
            (reason, Some(error.to_string()))
        }
    }
}

/// Notes what became of a message that is to be taken exactly once, before the client hears of it.
async fn settle(exchange: &Exchange, reason: Reason, session: &Weak<Session>, attached: &Weak<Attached>) {
    if !reason.is_error() {
        session.upgrade().iter().for_each(|session| session.published(exchange));
    } else if reason != Reason::ServerBusy
        && let Some(attached) = attached.upgrade()
    {
        // The client may use the identifier for another message.
        attached.released(exchange.packet()).await;
    }
}

/// Seconds since 1970.
pub(super) fn unix() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
