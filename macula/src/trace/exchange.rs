//! Asking nodes what they have of a name, and answering: streams of [`Service::Trace`](macula_proto::Service::Trace).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_dht::Kademlia;
use macula_proto::{Access, Action, Forbidden, Frame, FrameKind, Gate, Name, NodeId, Realm, wire};
use macula_pubsub::{FILTER_BYTES_MAX, Pattern, PubSub, SubscriptionId, SubscriptionInfo, SubscriptionState};
use macula_rpc::{RegistrationInfo, Rpc};
use macula_transport::{ResetCode, StreamError, StreamRx, StreamTx, Transport};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::timeout;

use super::similar::distance;
use super::{TracedAnswer, TracedEntry, TracedNode};

/// How long a node may take to answer, connecting included.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// Most subscriptions or procedures in one answer.
const ENTRIES_MAX: usize = 32;

/// Most of them if all are asked for.
pub(super) const SURVEYED_MAX: usize = 256;

/// How large they may be together, in bytes: a header takes no more than 64 KiB.
const SURVEY_BYTES_MAX: usize = 48 * 1024;

/// No entry is larger, in bytes.
const ENTRY_BYTES_MAX: usize = 2 * 1024;

/// Most of them that are only much like what was asked for.
const SIMILAR_MAX: usize = 8;

/// Questions that this node answers in a second, of all others together: each may look through many subscriptions.
const ANSWERS_MAX: usize = 20;

/// Most of them for one node.
const ANSWERS_PER_PEER_MAX: usize = 10;

/// Longest refusal, in bytes.
const REFUSAL_BYTES_MAX: usize = 1_024;

/// A name that somebody wonders about.
#[derive(Clone, Debug)]
pub(super) struct Question {
    pub(super) realm: Realm,
    pub(super) name: Name,
    pub(super) of: TracedKind,
}

/// What a node is asked about.
#[derive(Clone, Debug)]
pub(super) enum Subject {
    Name(Question),
    /// Everything in it.
    Realm(Realm),
}

/// What has the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TracedKind {
    Topic,
    Procedure,
}

/// Asks and answers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TraceExchange<T: Transport> {
    transport: T,
    pubsub: PubSub<T, Kademlia<T>>,
    rpc: Rpc<T, Kademlia<T>>,
    gate: Arc<dyn Gate>,
    /// Those of this node.
    realms: Arc<BTreeSet<Realm>>,
    pace: Arc<Mutex<Pace>>,
    /// Subscriptions that only look on.
    onlookers: Arc<Mutex<BTreeSet<SubscriptionId>>>,
}

/// Whose questions were answered since then, one entry for each.
struct Pace {
    since: Instant,
    answered: Vec<NodeId>,
}

impl<T: Transport> TraceExchange<T> {
    pub(crate) fn new(
        transport: T,
        pubsub: PubSub<T, Kademlia<T>>,
        rpc: Rpc<T, Kademlia<T>>,
        gate: Arc<dyn Gate>,
        realms: BTreeSet<Realm>,
    ) -> Self {
        let pace = Arc::new(Mutex::new(Pace { since: Instant::now(), answered: Vec::new() }));
        Self { transport, pubsub, rpc, gate, realms: Arc::new(realms), pace, onlookers: Arc::default() }
    }

    /// Tells nobody of a subscription.
    pub(super) fn overlook(&self, subscription: SubscriptionId) {
        let live: BTreeSet<_> = self.pubsub.subscriptions().iter().map(|info| info.id).collect();
        let mut onlookers = self.onlookers.lock();
        onlookers.retain(|id| live.contains(id));
        onlookers.insert(subscription);
    }

    fn is_onlooker(&self, info: &SubscriptionInfo) -> bool {
        self.onlookers.lock().contains(&info.id)
    }

    /// A peer opened a stream whose first frame is of this layer.
    pub(crate) async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let asked = match first.kind() {
            FrameKind::TRACE_ASK => first.header::<wire::TraceAsk>().ok(),
            _ => None,
        };
        let code = match asked.and_then(|asked| Subject::from_wire(&asked)) {
            None => ResetCode::PROTOCOL,
            Some(_) if !self.has_time_for(from) => ResetCode::OVERLOADED,
            Some(subject) => {
                let told = match subject {
                    Subject::Name(question) => self.tell(from, &question),
                    Subject::Realm(realm) => self.tell_all(from, &realm),
                };
                let told = Frame::new(FrameKind::TRACE_TOLD, &told, Bytes::new());
                if let Ok(told) = told
                    && tx.send(told).await.is_ok()
                {
                    // It fails if the asker is gone, and then nobody needs it.
                    let _ = tx.finish();
                }
                return;
            }
        };
        tx.reset(code);
        rx.stop(code);
    }

    fn has_time_for(&self, asker: NodeId) -> bool {
        self.pace.lock().takes_one(asker, Instant::now())
    }

    fn tell(&self, asker: NodeId, question: &Question) -> wire::TraceTold {
        if let Err(forbidden) = self.may(asker, question) {
            let refusal = cut(&forbidden.to_string(), REFUSAL_BYTES_MAX);
            return wire::TraceTold { refusal, ..Default::default() };
        }
        let entries = self.entries(asker, question).iter().map(entry_to_wire).collect();
        wire::TraceTold { is_outside: !self.realms.contains(&question.realm), entries, ..Default::default() }
    }

    /// As much as fits into an answer.
    fn tell_all(&self, asker: NodeId, realm: &Realm) -> wire::TraceTold {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in self.all(asker, realm).iter().map(entry_to_wire) {
            bytes += entry.encoded_len();
            if bytes > SURVEY_BYTES_MAX {
                break;
            }
            entries.push(entry);
        }
        wire::TraceTold { is_outside: !self.realms.contains(realm), entries, ..Default::default() }
    }

    /// What this node has in a realm, as far as a node may know it: procedures before subscriptions.
    pub(super) fn all(&self, asker: NodeId, realm: &Realm) -> Vec<TracedEntry> {
        let may = |action: Action<'_>| self.gate.check(Access { peer: asker, realm, action }).is_ok();
        let offered = self.rpc.registrations().into_iter().filter(|info| info.realm == *realm);
        let offered = offered.filter(|info| may(Action::Call(&info.procedure)));
        let wanted = self.pubsub.subscriptions().into_iter().filter(|info| info.realm == *realm);
        let wanted = wanted.filter(|info| !self.is_onlooker(info)).filter(|info| {
            let publishes = |topic: Name| may(Action::Publish(&topic));
            may(Action::Subscribe(info.pattern.as_str()))
                || info.pattern.as_str().parse().is_ok_and(publishes)
        });
        let wanted = wanted.map(|info| subscription(info, false, false));
        offered.map(|info| registration(&info, false)).chain(wanted).take(SURVEYED_MAX).collect()
    }

    /// Whether a node may publish to the topic, or call the procedure, as this one sees it.
    pub(super) fn may(&self, peer: NodeId, question: &Question) -> Result<(), Forbidden> {
        let access = Access { peer, realm: &question.realm, action: question.action() };
        match question.of {
            // Before a call, nodes of the first release do not ask for this node's own right.
            TracedKind::Procedure if peer == self.transport.local().id => self.gate.check_further(access),
            _ => self.gate.check(access),
        }
    }

    /// What this node has of a name, as far as a node may know it; the nearest first.
    pub(super) fn entries(&self, asker: NodeId, question: &Question) -> Vec<TracedEntry> {
        let mut found = match question.of {
            TracedKind::Topic => self.subscriptions(asker, question),
            TracedKind::Procedure => self.procedures(asker, question),
        };
        found.sort_by_key(|(distance, _)| *distance);
        let same = found.iter().take_while(|(distance, _)| *distance == 0).count();
        found.truncate(ENTRIES_MAX.min(same + SIMILAR_MAX));
        found.into_iter().map(|(_, entry)| entry).collect()
    }

    fn subscriptions(&self, asker: NodeId, question: &Question) -> Vec<(u32, TracedEntry)> {
        let Question { realm, name, .. } = question;
        let is_like = |pattern: &Pattern| distance(pattern.as_str(), name.as_str()).is_some();
        let found = self.pubsub.subscriptions_about(name, is_like).into_iter().filter_map(|state| {
            let of = &state.info.realm;
            let pattern = &state.info.pattern;
            let away = match (of == realm, pattern.matches(name)) {
                (true, true) => 0,
                (false, true) => 1,
                (true, false) => 1 + distance(pattern.as_str(), name.as_str())?,
                (false, false) => return None,
            };
            let SubscriptionState { info, is_full, is_barred, .. } = &state;
            if self.is_onlooker(info) {
                return None;
            }
            let entry = || subscription(info.clone(), *is_full, *is_barred);
            self.may_know(asker, of, pattern, name).then(|| (away, entry()))
        });
        found.collect()
    }

    fn may_know(&self, peer: NodeId, realm: &Realm, pattern: &Pattern, topic: &Name) -> bool {
        let may = |action: Action<'_>| self.gate.check(Access { peer, realm, action }).is_ok();
        match pattern.as_str().parse::<Name>() {
            _ if pattern.matches(topic) => may(Action::Publish(topic)),
            Ok(other) => may(Action::Publish(&other)),
            Err(_) => may(Action::Subscribe(pattern.as_str())),
        }
    }

    fn procedures(&self, asker: NodeId, question: &Question) -> Vec<(u32, TracedEntry)> {
        let Question { realm, name, .. } = question;
        let found = self.rpc.registrations().into_iter().filter_map(|info| {
            let of = &info.realm;
            let procedure = &info.procedure;
            let away = match (of == realm, procedure == name) {
                (true, true) => 0,
                (false, true) => 1,
                (true, false) => 1 + distance(procedure.as_str(), name.as_str())?,
                (false, false) => return None,
            };
            let check =
                |peer, action: Action<'_>| self.gate.check(Access { peer, realm: of, action }).is_ok();
            let is_offered = check(self.transport.local().id, Action::Register(procedure));
            check(asker, Action::Call(procedure)).then(|| (away, registration(&info, !is_offered)))
        });
        found.collect()
    }

    /// What another node has of something, and what it says.
    pub(super) async fn ask(&self, peer: NodeId, subject: &Subject) -> TracedNode {
        let told = timeout(PATIENCE, self.exchange(peer, subject)).await;
        let silence = || TracedAnswer::Silent(format!("no answer within {PATIENCE:?}"));
        let told = told.unwrap_or_else(|_| Err(silence()));
        let is_cut = told.as_ref().is_ok_and(|told| {
            told.entries.len() >= SURVEYED_MAX || told.encoded_len() > SURVEY_BYTES_MAX - ENTRY_BYTES_MAX
        });
        let (answer, entries) = match told {
            Ok(told) if !told.refusal.is_empty() => {
                (TracedAnswer::Refused(cut(&told.refusal, REFUSAL_BYTES_MAX)), Vec::new())
            }
            Ok(told) => {
                let entries = told.entries.into_iter().take(SURVEYED_MAX).filter_map(entry_from_wire);
                (TracedAnswer::Told, entries.collect())
            }
            Err(answer) => (answer, Vec::new()),
        };
        TracedNode { id: peer, rtt: None, answer, entries, is_cut }
    }

    async fn exchange(&self, peer: NodeId, subject: &Subject) -> Result<wire::TraceTold, TracedAnswer> {
        let silent = TracedAnswer::Silent;
        let ask = Frame::new(FrameKind::TRACE_ASK, &subject.to_wire(), Bytes::new());
        let ask = ask.map_err(|error| silent(error.to_string()))?;
        let (mut tx, mut rx) =
            self.transport.stream(peer, ask).await.map_err(|error| silent(error.to_string()))?;
        // It fails if the peer reads no more, and then its answer says why.
        let _ = tx.finish();
        let answer = match rx.recv().await {
            Ok(Some(frame)) if frame.kind() == FrameKind::TRACE_TOLD => frame.header().ok(),
            Ok(_) => None,
            Err(StreamError::Reset(ResetCode::UNKNOWN) | StreamError::Stopped(ResetCode::UNKNOWN)) => {
                return Err(TracedAnswer::TooOld);
            }
            Err(StreamError::Reset(ResetCode::OVERLOADED)) => {
                return Err(TracedAnswer::Busy);
            }
            Err(error) => return Err(silent(error.to_string())),
        };
        answer.ok_or_else(|| silent("its answer is not understood".into()))
    }
}

impl Pace {
    fn takes_one(&mut self, asker: NodeId, now: Instant) -> bool {
        if now.duration_since(self.since) >= Duration::from_secs(1) {
            *self = Self { since: now, answered: Vec::new() };
        }
        let of_asker = self.answered.iter().filter(|id| **id == asker).count();
        let has_time = self.answered.len() < ANSWERS_MAX && of_asker < ANSWERS_PER_PEER_MAX;
        if has_time {
            self.answered.push(asker);
        }
        has_time
    }
}

impl Question {
    fn action(&self) -> Action<'_> {
        match self.of {
            TracedKind::Topic => Action::Publish(&self.name),
            TracedKind::Procedure => Action::Call(&self.name),
        }
    }
}

impl Subject {
    pub(super) fn to_wire(&self) -> wire::TraceAsk {
        let Question { realm, name, of } = match self {
            Self::Realm(realm) => return wire::TraceAsk { realm: realm.to_wire(), ..Default::default() },
            Self::Name(question) => question,
        };
        let realm = realm.to_wire();
        let name = name.to_string();
        match of {
            TracedKind::Topic => wire::TraceAsk { realm, topic: name, ..Default::default() },
            TracedKind::Procedure => wire::TraceAsk { realm, procedure: name, ..Default::default() },
        }
    }

    pub(super) fn from_wire(asked: &wire::TraceAsk) -> Option<Self> {
        let realm = Realm::from_wire(&asked.realm).ok()?;
        let (name, of) = match (asked.topic.is_empty(), asked.procedure.is_empty()) {
            (true, true) => return Some(Self::Realm(realm)),
            (true, false) => (&asked.procedure, TracedKind::Procedure),
            (false, _) => (&asked.topic, TracedKind::Topic),
        };
        Some(Self::Name(Question { realm, name: name.parse().ok()?, of }))
    }
}

fn subscription(info: SubscriptionInfo, is_full: bool, is_barred: bool) -> TracedEntry {
    TracedEntry {
        realm: info.realm,
        name: info.pattern.to_string(),
        is_procedure: false,
        description: String::new(),
        filter: info.filter.map(|filter| filter.to_string()),
        group: info.group.map(|group| group.to_string()),
        waiting: info.queued as u64,
        lost: info.dropped,
        is_full,
        is_barred,
        cause: None,
    }
}

fn registration(info: &RegistrationInfo, is_barred: bool) -> TracedEntry {
    TracedEntry {
        realm: info.realm.clone(),
        name: info.procedure.to_string(),
        is_procedure: true,
        description: info.description.clone(),
        filter: None,
        group: None,
        waiting: info.in_flight.into(),
        lost: info.errors,
        is_full: info.in_flight >= info.concurrency_max,
        is_barred,
        cause: None,
    }
}

pub(super) fn entry_to_wire(entry: &TracedEntry) -> wire::TraceEntry {
    wire::TraceEntry {
        realm: entry.realm.to_wire(),
        name: entry.name.clone(),
        filter: entry.filter.clone().unwrap_or_default(),
        group: entry.group.clone().unwrap_or_default(),
        waiting: entry.waiting,
        lost: entry.lost,
        is_full: entry.is_full,
        is_barred: entry.is_barred,
        is_procedure: entry.is_procedure,
        description: entry.description.clone(),
    }
}

/// `None`: no subscription or procedure can be called that.
pub(super) fn entry_from_wire(entry: wire::TraceEntry) -> Option<TracedEntry> {
    let text = |text: String, bytes_max| (!text.is_empty()).then(|| cut(&text, bytes_max));
    Some(TracedEntry {
        realm: Realm::from_wire(&entry.realm).ok()?,
        name: entry.name.parse::<Pattern>().ok()?.to_string(),
        is_procedure: entry.is_procedure,
        description: cut(&entry.description, macula_rpc::DESCRIPTION_BYTES_MAX),
        filter: text(entry.filter, FILTER_BYTES_MAX),
        group: text(entry.group, macula_pubsub::GROUP_BYTES_MAX),
        waiting: entry.waiting,
        lost: entry.lost,
        is_full: entry.is_full,
        is_barred: entry.is_barred,
        cause: None,
    })
}

/// The beginning of a text, up to a whole character.
fn cut(text: &str, bytes_max: usize) -> String {
    text[..text.floor_char_boundary(bytes_max)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_survives_the_wire() {
        let realm: Realm = "shop".parse().unwrap();
        let there_and_back = |subject: &Subject| format!("{:?}", Subject::from_wire(&subject.to_wire()));
        let name = |of| Subject::Name(Question { realm: realm.clone(), name: "a.b".parse().unwrap(), of });
        let subjects = [name(TracedKind::Topic), name(TracedKind::Procedure), Subject::Realm(realm.clone())];
        for subject in subjects {
            assert_eq!(there_and_back(&subject), format!("{:?}", Some(&subject)));
        }
    }

    #[test]
    fn only_so_many_questions_are_answered_in_a_second() {
        let begun = Instant::now();
        let mut pace = Pace { since: begun, answered: Vec::new() };
        let mut taken = |peer: u8, at| {
            let peer = NodeId::from_bytes([peer; 32]);
            (0..100).filter(|_| pace.takes_one(peer, at)).count()
        };
        assert_eq!((1..=3).map(|peer| taken(peer, begun)).collect::<Vec<_>>(), [10, 10, 0]);
        assert_eq!(taken(3, begun + Duration::from_secs(1)), 10);
    }

    #[test]
    fn what_cannot_be_a_name_is_left_out() {
        let entry = |name: &str| wire::TraceEntry { name: name.into(), ..Default::default() };
        assert_eq!(entry_from_wire(entry("home.*")).unwrap().name, "home.*");
        assert_eq!(entry_from_wire(entry("<b>")), None);
        assert_eq!(cut("aä", 2), "a");
    }
}
