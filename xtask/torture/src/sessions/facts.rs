//! A history regrouped by message, connection and subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use super::history::{Event, History, MessageId, Presence, Topic};

#[derive(Default)]
pub(super) struct Facts {
    pub(super) messages: BTreeMap<MessageId, Message>,
    pub(super) subscriptions: Vec<Subscription>,
    /// Each client's connections, in order.
    pub(super) connections: BTreeMap<&'static str, Vec<Connection>>,
    pub(super) gateways: BTreeSet<usize>,
}

pub(super) struct Message {
    pub(super) id: MessageId,
    pub(super) topic: Topic,
    pub(super) qos: u8,
    pub(super) first_sent: Duration,
    pub(super) last_sent: Duration,
    /// The gateway of each transmission.
    pub(super) gateways: Vec<usize>,
    pub(super) is_acknowledged: bool,
}

pub(super) struct Connection {
    pub(super) gateway: usize,
    pub(super) session: Presence,
    /// The times and gateways of the attempts since the previous connection, including the one that succeeded.
    pub(super) attempts: Vec<(Duration, usize)>,
    pub(super) from: Duration,
    /// `Duration::MAX` if it is open at the end.
    pub(super) until: Duration,
    /// Whether a subscription or a message was acknowledged.
    pub(super) has_state: bool,
}

/// All connections of a persistent client, or one connection of a clean client.
#[derive(Default)]
pub(super) struct Subscription {
    pub(super) client: &'static str,
    pub(super) is_persistent: bool,
    pub(super) terms: Vec<Term>,
    /// The periods without a subscription: from a CONNACK without a session until a later connection has repeated it.
    pub(super) lapses: Vec<(Topic, Range<Duration>)>,
    /// Number of messages that were reported as lost.
    pub(super) counted: usize,
    pub(super) counted_on_lost_disk: usize,
    pub(super) deliveries: Vec<Delivery>,
    /// The time at which the last connection ended, or `Duration::MAX`.
    pub(super) closed_at: Duration,
}

/// The period from a SUBACK to the next UNSUBSCRIBE of its topic. A repeated SUBSCRIBE starts an overlapping one.
pub(super) struct Term {
    pub(super) topic: Topic,
    pub(super) gateway: usize,
    pub(super) from: Duration,
    /// `Duration::MAX` if the client stays subscribed.
    pub(super) until: Duration,
}

pub(super) struct Delivery {
    pub(super) at: Duration,
    pub(super) client: &'static str,
    /// The index among the client's connections.
    pub(super) connection: usize,
    pub(super) message: MessageId,
    pub(super) qos: u8,
}

impl Subscription {
    /// Returns the terms in which a message was sent. The client is owed the message if there is one.
    pub(super) fn terms_of(&self, message: &Message) -> impl Iterator<Item = &Term> {
        self.terms.iter().filter(|it| {
            it.topic == message.topic && it.from < message.first_sent && message.first_sent <= it.until
        })
    }
}

impl Facts {
    pub(super) fn new(history: &History) -> Self {
        let mut facts = Self::default();
        let clients: BTreeSet<&'static str> = history.entries.iter().map(|entry| entry.client).collect();
        for client in clients {
            facts.add_client(history, client);
        }
        facts
    }

    pub(super) fn connection_of(&self, delivery: &Delivery) -> &Connection {
        &self.connections[delivery.client][delivery.connection]
    }

    /// Returns the gateways that may have owned a client's session in `period`: that of its latest connection, and those
    /// that it has tried since.
    pub(super) fn owners(&self, client: &str, period: &RangeInclusive<Duration>) -> BTreeSet<usize> {
        let mut owners = BTreeSet::new();
        for connection in self.connections.get(client).into_iter().flatten() {
            if connection.from < *period.start() {
                owners = BTreeSet::from([connection.gateway]);
            } else {
                owners.extend(
                    connection
                        .attempts
                        .iter()
                        .filter(|(at, _)| at <= period.end())
                        .map(|(_, gateway)| gateway),
                );
            }
        }
        owners
    }

    /// Returns the times at which a client changed its gateway, and the new ones.
    pub(super) fn arrivals(&self, client: &str) -> impl DoubleEndedIterator<Item = (Duration, usize)> {
        let pairs = self.connections[client].windows(2);
        let moves = pairs.filter(|it| it[0].gateway != it[1].gateway && it[1].session != Presence::Clean);
        moves.map(|it| (it[1].from, it[1].gateway))
    }

    fn add_client(&mut self, history: &History, client: &'static str) {
        let mut subscription = Subscription { client, ..Subscription::default() };
        let mut connections: Vec<Connection> = Vec::new();
        let mut attempts = Vec::new();
        let mut unrepeated = BTreeMap::new();
        for entry in history.entries.iter().filter(|entry| entry.client == client) {
            let at = entry.at;
            match (&entry.event, connections.last_mut()) {
                (&Event::Connecting { gateway }, _) => attempts.push((at, gateway)),
                (&Event::Connected { gateway, session }, _) => {
                    if session == Presence::Clean {
                        self.subscriptions.push(subscription);
                        subscription = Subscription { client, ..Subscription::default() };
                    }
                    for term in
                        subscription.terms.iter().filter(|it| it.until > at && session == Presence::Absent)
                    {
                        unrepeated.entry(term.topic).or_insert(at);
                    }
                    subscription.is_persistent = session != Presence::Clean;
                    subscription.closed_at = Duration::MAX;
                    self.gateways.insert(gateway);
                    let attempts = std::mem::take(&mut attempts);
                    connections.push(Connection {
                        gateway,
                        session,
                        attempts,
                        from: at,
                        until: Duration::MAX,
                        has_state: false,
                    });
                }
                (Event::Closed(_), Some(current)) => {
                    current.until = at;
                    subscription.closed_at = at;
                }
                (&Event::Subscribed(topic), Some(current)) => {
                    current.has_state = true;
                    subscription.terms.push(Term {
                        topic,
                        gateway: current.gateway,
                        from: at,
                        until: Duration::MAX,
                    });
                    if let Some(since) = unrepeated.remove(&topic).filter(|since| current.from > *since) {
                        subscription.lapses.push((topic, since..at));
                    }
                }
                (&Event::Unsubscribing(topic), _) => {
                    for term in subscription.terms.iter_mut().filter(|it| it.topic == topic) {
                        term.until = term.until.min(at);
                    }
                }
                (&Event::Counted(count), _) => subscription.counted = count,
                (&Event::CountedOnLostDisk(count), _) => subscription.counted_on_lost_disk = count,
                (&Event::Status { gateway, .. }, _) => _ = self.gateways.insert(gateway),
                (&Event::Delivered { message, qos, .. }, Some(_)) => {
                    subscription.deliveries.push(Delivery {
                        at,
                        client,
                        connection: connections.len() - 1,
                        message,
                        qos,
                    });
                }
                (&Event::Sent { message: id, topic, qos }, Some(current)) => {
                    let message = self.messages.entry(id).or_insert_with(|| Message {
                        id,
                        topic,
                        qos,
                        first_sent: at,
                        last_sent: at,
                        gateways: Vec::new(),
                        is_acknowledged: false,
                    });
                    message.last_sent = at;
                    message.gateways.push(current.gateway);
                }
                (&Event::Acknowledged(id), Some(current)) => {
                    current.has_state = true;
                    self.messages.entry(id).and_modify(|message| message.is_acknowledged = true);
                }
                _ => {}
            }
        }
        self.subscriptions.push(subscription);
        self.connections.insert(client, connections);
    }
}
