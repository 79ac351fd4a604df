//! A history regrouped by message, subscription and move.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::history::{Cause, Entry, Event, History, MessageId, Outage, Presence, Topic};

/// Time that a replica needs to catch up after an outage.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// Time within which a new session is on disk.
const STORE_TIME: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Facts {
    pub(super) messages: BTreeMap<MessageId, Message>,
    pub(super) subscriptions: Vec<Subscription>,
    pub(super) moves: Vec<SeparatedMove>,
    /// The gateways that have accepted a client.
    pub(super) gateways: BTreeSet<usize>,
    /// Connections that found no session although the client's previous gateway was reachable.
    pub(super) lost_sessions: Vec<Entry>,
}

#[derive(Default)]
pub(super) struct Message {
    pub(super) topic: Topic,
    pub(super) qos: u8,
    pub(super) first_sent: Duration,
    pub(super) last_sent: Duration,
    /// The gateways to which it was sent.
    pub(super) gateways: BTreeSet<usize>,
    pub(super) is_acknowledged: bool,
}

/// All connections of a persistent client, or one connection of a clean client.
#[derive(Default)]
pub(super) struct Subscription {
    pub(super) client: &'static str,
    pub(super) is_persistent: bool,
    /// The time and the gateway of the first SUBACK since each topic's last UNSUBSCRIBE.
    pub(super) starts: BTreeMap<Topic, (Duration, usize)>,
    /// The periods without a subscription: from a CONNACK without a session until a later connection has repeated it.
    pub(super) lapses: Vec<(Topic, Range<Duration>)>,
    /// Every topic to which the client has subscribed.
    pub(super) topics: BTreeSet<Topic>,
    /// Number of messages that were reported as lost.
    pub(super) counted: usize,
    pub(super) counted_on_lost_disk: usize,
    pub(super) deliveries: Vec<Delivery>,
    /// The times at which a persistent client changed its gateway, and the new ones.
    pub(super) arrivals: Vec<(Duration, usize)>,
    /// Whether the client is connected at the end of the history.
    pub(super) is_open: bool,
    /// The time at which the last connection ended.
    pub(super) closed_at: Duration,
}

pub(super) struct Delivery {
    pub(super) at: Duration,
    pub(super) message: MessageId,
    pub(super) qos: u8,
}

/// A persistent client's move to a gateway that could not reach its previous one.
pub(super) struct SeparatedMove {
    pub(super) client: &'static str,
    pub(super) at: Duration,
    pub(super) healed_at: Duration,
    pub(super) is_resumed: bool,
    /// Whether the session was resumed from a current replica, because the previous gateway was down.
    pub(super) is_failover: bool,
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

    fn add_client(&mut self, history: &History, client: &'static str) {
        let mut subscription = Subscription { client, ..Subscription::default() };
        let mut current = 0;
        // A CONNACK does not wait until the empty session is on disk.
        let mut has_state = false;
        let mut last_connected_at = None;
        let mut connecting_at = Duration::ZERO;
        // The gateways that may own the session: that of the last connection, and those tried since.
        let mut owners = Vec::new();
        let mut unrepeated = BTreeMap::new();
        for entry in history.entries.iter().filter(|entry| entry.client == client) {
            let at = entry.at;
            has_state |= matches!(entry.event, Event::Subscribed(_) | Event::Acknowledged(_))
                || (subscription.is_open && last_connected_at.is_some_and(|since| at > since + STORE_TIME));
            match entry.event {
                Event::Connecting { gateway } => {
                    connecting_at = at;
                    owners.push(gateway);
                }
                Event::Connected { gateway, session } => {
                    if session == Presence::Clean {
                        self.subscriptions.push(subscription);
                        subscription = Subscription { client, ..Subscription::default() };
                    } else if let Some(loss) = last_connected_at
                        .and_then(|since| lost_only_copy(history, current, since, at, gateway))
                    {
                        // The client starts afresh, from whatever its gateway finds.
                        subscription.starts.clear();
                        self.moves.push(SeparatedMove {
                            client,
                            at,
                            healed_at: loss.until,
                            is_resumed: false,
                            is_failover: false,
                        });
                    } else if last_connected_at.is_some() {
                        subscription.arrivals.extend((gateway != current).then_some((at, gateway)));
                        let is_resumed = session == Presence::Present;
                        let outages = separations(history, &owners, gateway, connecting_at, at);
                        let is_failover = is_resumed
                            && outages
                                .iter()
                                .all(|outage| leaves_current_replica(history, outage, gateway, at));
                        // Another outage may separate the same gateways before these end.
                        let ended_at = outages.iter().map(|outage| outage.until).max();
                        let contact = |owner: &usize| {
                            Some(history.next_contact(*owner, gateway, ended_at?, Duration::ZERO))
                        };
                        match owners.iter().filter_map(contact).max() {
                            Some(healed_at) => {
                                self.moves.push(SeparatedMove {
                                    client,
                                    at,
                                    healed_at,
                                    is_resumed,
                                    is_failover,
                                });
                            }
                            None if is_resumed || !has_state => {}
                            None => self.lost_sessions.push(entry.clone()),
                        }
                    }
                    for topic in subscription.starts.keys().filter(|_| session == Presence::Absent) {
                        unrepeated.entry(*topic).or_insert(at);
                    }
                    subscription.is_persistent = session != Presence::Clean;
                    subscription.is_open = true;
                    last_connected_at = Some(at);
                    current = gateway;
                    self.gateways.insert(gateway);
                    owners = vec![gateway];
                }
                Event::Closed(_) => {
                    subscription.is_open = false;
                    subscription.closed_at = at;
                }
                Event::Subscribed(topic) => {
                    subscription.starts.entry(topic).or_insert((at, current));
                    subscription.topics.insert(topic);
                    if let Some(since) =
                        unrepeated.remove(&topic).filter(|since| last_connected_at > Some(*since))
                    {
                        subscription.lapses.push((topic, since..at));
                    }
                }
                Event::Counted(count) => subscription.counted = count,
                Event::CountedOnLostDisk(count) => subscription.counted_on_lost_disk = count,
                Event::Unsubscribing(topic) => _ = subscription.starts.remove(&topic),
                Event::Delivered { message, qos, .. } => {
                    subscription.deliveries.push(Delivery { at, message, qos });
                }
                Event::Sent { message, topic, qos } => {
                    let message = self.messages.entry(message).or_insert_with(|| Message {
                        topic,
                        qos,
                        first_sent: at,
                        ..Message::default()
                    });
                    message.last_sent = at;
                    message.gateways.insert(current);
                }
                Event::Acknowledged(message) => {
                    self.messages.entry(message).or_default().is_acknowledged = true;
                }
                _ => {}
            }
        }
        self.subscriptions.push(subscription);
    }
}

/// Returns the outages that separated `gateway` from one of `owners` between the two times.
fn separations<'a>(
    history: &'a History,
    owners: &[usize],
    gateway: usize,
    from: Duration,
    until: Duration,
) -> Vec<&'a Outage> {
    history
        .outages
        .iter()
        .filter(|outage| outage.cause != Cause::Join && outage.from <= until && from <= outage.until)
        .filter(|outage| owners.iter().any(|owner| outage.separates(*owner, gateway)))
        .collect()
}

/// Returns whether `outage` is a gateway's failure, and nothing else has disturbed its replica on `gateway` before `until`.
fn leaves_current_replica(history: &History, outage: &Outage, gateway: usize, until: Duration) -> bool {
    let since = outage.from.saturating_sub(CATCH_UP_TIME);
    let overlapping = separations(history, &outage.side, gateway, since, until);
    outage.cause == Cause::Down && outage.side != [gateway] && overlapping.len() == 1
}

/// Returns a loss of the disk of `gateway` between the two times, unless all other gateways were at hand as replicas
/// for the client's `next` gateway.
fn lost_only_copy(
    history: &History,
    gateway: usize,
    from: Duration,
    until: Duration,
    next: usize,
) -> Option<&Outage> {
    let loss = history.data_losses().find(|it| it.side == [gateway] && (from..=until).contains(&it.from))?;
    let overlapping = history
        .outages
        .iter()
        .filter(|it| it.from <= until && loss.from.saturating_sub(CATCH_UP_TIME) <= it.until);
    let is_unjoined = next == gateway && until <= loss.until;
    (overlapping.count() > 1 || is_unjoined || history.without_replicas.contains(&gateway)).then_some(loss)
}
