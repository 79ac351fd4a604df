//! Eager and lazy links of a single tree member.

use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use macula_pubsub::tree::{
    Body, ControlMessage, Effect, Gossip, HOPS_UNKNOWN, Span, StreamId, Tree, TreeConfig, TreeMetrics,
};

#[derive(Clone, Debug, PartialEq)]
struct Nothing;

impl Body for Nothing {
    fn bytes(&self) -> usize {
        0
    }
}

const FIRST: u8 = 2;
const SECOND: u8 = 3;
const THIRD: u8 = 4;

/// Publishers that are not neighbours.
const PUBLISHER: u8 = 8;
const OTHER: u8 = 9;

fn contact(n: u8) -> Contact {
    Contact { id: NodeId::from_bytes([n; 32]), addrs: Vec::new() }
}

fn stream(publisher: u8) -> StreamId {
    StreamId { origin: contact(publisher).id, run: 1 }
}

fn gossip(publisher: u8, number: u64, answer: bool) -> Gossip<Nothing> {
    Gossip { stream: stream(publisher), number, since: 1, continued: false, hops: 2, answer, body: Nothing }
}

fn span(publisher: u8, number: u64) -> Span {
    Span { stream: stream(publisher), first: number, last: number, hops: HOPS_UNKNOWN, late: false }
}

/// A member with three neighbours, and the effects it has emitted.
struct Node {
    tree: Tree<Nothing>,
    now: Timestamp,
    out: Vec<Effect<Nothing>>,
}

impl Node {
    fn new() -> Self {
        let now = Timestamp::ZERO;
        let mut out = Vec::new();
        let mut tree = Tree::new(now, contact(1), TreeConfig::default(), TreeMetrics::default(), 7);
        for neighbour in [FIRST, SECOND, THIRD] {
            tree.on_control(now, &contact(neighbour), ControlMessage::Ask { urgent: false }, &mut out);
        }
        Self { tree, now: Timestamp::from_start(Duration::from_secs(10)), out }
    }

    fn hears(&mut self, from: u8, word: ControlMessage) -> &mut Self {
        self.tree.on_control(self.now, &contact(from), word, &mut self.out);
        self
    }

    fn gets(&mut self, from: u8, gossip: Gossip<Nothing>) -> &mut Self {
        self.tree.on_gossip(self.now, contact(from).id, gossip, &mut self.out);
        self
    }

    fn waits(&mut self, time: Duration) -> &mut Self {
        self.now = self.now + time;
        self.tree.on_timeout(self.now, &mut self.out);
        self
    }

    /// Returns the requests sent since the last call, each as its recipient, message numbers and graft flag.
    fn wants(&mut self) -> Vec<(u8, Vec<u64>, bool)> {
        let wants = self.out.drain(..).filter_map(|effect| match effect {
            Effect::Tell { to, word: ControlMessage::Want { spans, graft } } => {
                let numbers = spans.iter().flat_map(|span| span.first..=span.last).collect();
                Some((to.id.as_bytes()[0], numbers, graft))
            }
            _ => None,
        });
        wants.collect()
    }

    /// Returns the number and recipients of each message pushed since the last call, in the order sent.
    fn pushes(&mut self) -> Vec<(u64, Vec<u8>)> {
        let pushes = self.out.drain(..).filter_map(|effect| match effect {
            Effect::Push { to, parcel: gossip } if !gossip.answer => {
                Some((gossip.number, to.iter().map(|id| id.as_bytes()[0]).collect()))
            }
            _ => None,
        });
        pushes.collect()
    }
}

#[test]
fn first_announcer_is_grafted() {
    let mut node = Node::new();
    node.hears(SECOND, ControlMessage::Have(vec![span(PUBLISHER, 1)]))
        .hears(FIRST, ControlMessage::Have(vec![span(PUBLISHER, 1)]));
    assert_eq!(node.wants(), [(SECOND, vec![1], true)]);
    node.gets(SECOND, gossip(PUBLISHER, 1, true))
        .hears(FIRST, ControlMessage::Have(vec![span(PUBLISHER, 2)]));
    node.waits(Duration::from_millis(500))
        .gets(SECOND, gossip(PUBLISHER, 2, false))
        .waits(Duration::from_secs(1));
    assert_eq!(node.wants(), [], "the message was pushed");
    node.hears(FIRST, ControlMessage::Have(vec![span(OTHER, 1)]));
    assert_eq!(node.wants(), [(FIRST, vec![1], true)], "each publisher has a tree of its own");
}

#[test]
fn private_neighbour_is_grafted_only_if_no_other_has_the_message() {
    let mut node = Node::new();
    node.tree.mark_private(|peer| *peer != contact(THIRD).id);
    node.hears(FIRST, ControlMessage::Have(vec![span(PUBLISHER, 1), span(OTHER, 1)]));
    assert_eq!(node.wants(), []);
    node.hears(THIRD, ControlMessage::Have(vec![span(PUBLISHER, 1)]));
    assert_eq!(node.wants(), [(THIRD, vec![1], true)]);
    node.waits(Duration::from_millis(200));
    assert_eq!(node.wants(), [(FIRST, vec![1], true)]);
}

#[test]
fn late_parent_is_replaced_and_pruned() {
    let mut node = Node::new();
    node.gets(FIRST, gossip(PUBLISHER, 1, false));
    for number in [2, 3] {
        node.hears(SECOND, ControlMessage::Have(vec![span(PUBLISHER, number)]));
    }
    assert_eq!(node.wants(), []);
    node.waits(Duration::from_secs(1));
    assert_eq!(node.wants(), [(SECOND, vec![2, 3], true)], "later missing messages are requested too");
    for number in [2, 3] {
        node.gets(SECOND, gossip(PUBLISHER, number, true));
    }
    node.gets(FIRST, gossip(PUBLISHER, 2, false));
    assert!(node.out.contains(&Effect::Tell { to: contact(FIRST), word: ControlMessage::Prune }));
    let delivered = node.out.iter().filter(|effect| matches!(effect, Effect::Deliver(_)));
    assert_eq!(delivered.count(), 2, "each once");
}

#[test]
fn prune_affects_only_the_duplicated_publisher() {
    let mut node = Node::new();
    let mut neighbour = Node::new();
    let want = |publisher| ControlMessage::Want { spans: vec![span(publisher, 1)], graft: true };
    for publisher in [PUBLISHER, OTHER] {
        neighbour.gets(SECOND, gossip(publisher, 1, false)).hears(FIRST, want(publisher));
    }
    node.gets(FIRST, gossip(PUBLISHER, 1, false)).gets(SECOND, gossip(OTHER, 1, false));
    node.out.clear();
    node.gets(FIRST, gossip(OTHER, 1, false));
    for effect in node.out.drain(..) {
        let Effect::Tell { to, word } = effect else { panic!("{effect:?}") };
        assert_eq!(to, contact(FIRST));
        neighbour.hears(FIRST, word);
    }
    neighbour.pushes();
    neighbour.gets(SECOND, gossip(PUBLISHER, 2, false)).gets(SECOND, gossip(OTHER, 3, false));
    assert_eq!(neighbour.pushes(), [(2, vec![FIRST])]);
}

#[test]
fn unlisted_node_gets_its_neighbours_direct_messages() {
    let mut unlisted = Node::new();
    unlisted.out.clear();
    unlisted.tree.set_unlisted(unlisted.now, true, &mut unlisted.out);
    let Some(Effect::Tell { to, word }) = unlisted.out.first().cloned() else {
        panic!("expected a control message")
    };
    assert_eq!(to, contact(FIRST));

    let mut neighbour = Node::new();
    neighbour.tree.on_direct(neighbour.now, gossip(PUBLISHER, 1, false), &mut neighbour.out);
    assert_eq!(neighbour.wants(), [], "listed neighbours get direct copies");
    neighbour.hears(SECOND, word);
    neighbour.tree.on_direct(neighbour.now, gossip(PUBLISHER, 2, false), &mut neighbour.out);
    assert_eq!(neighbour.wants(), [(PUBLISHER, vec![2], false)], "requests a signed copy");
}

#[test]
fn lost_or_lazy_parent_is_replaced_immediately() {
    let mut node = Node::new();
    node.gets(FIRST, gossip(PUBLISHER, 1, false))
        .hears(FIRST, ControlMessage::Have(vec![span(PUBLISHER, 2)]));
    assert_eq!(node.wants(), [(FIRST, vec![2], true)]);
    node.gets(FIRST, gossip(PUBLISHER, 2, true)).hears(FIRST, ControlMessage::Leave);
    node.hears(THIRD, ControlMessage::Have(vec![span(PUBLISHER, 3)]));
    assert_eq!(node.wants(), [(THIRD, vec![3], true)]);
}

#[test]
fn many_missing_messages_are_not_waited_for() {
    let mut node = Node::new();
    node.gets(FIRST, gossip(PUBLISHER, 1, false));
    let many = TreeConfig::default().held_max as u64 / 2;
    node.hears(SECOND, ControlMessage::Have(vec![Span { first: 2, last: 1 + many, ..span(PUBLISHER, 0) }]));
    assert_eq!(node.wants(), []);
    node.hears(SECOND, ControlMessage::Have(vec![span(PUBLISHER, 2 + many)]));
    assert_eq!(node.wants(), [(SECOND, (2..=2 + many).collect(), true)]);
}

#[test]
fn only_grafted_neighbours_lacking_the_message_are_pushed() {
    let mut node = Node::new();
    node.gets(FIRST, gossip(PUBLISHER, 1, false)).gets(FIRST, gossip(OTHER, 1, false));
    assert_eq!(node.pushes(), [], "no neighbour has grafted yet");
    let want = |publisher| ControlMessage::Want { spans: vec![span(publisher, 1)], graft: true };
    node.hears(SECOND, want(PUBLISHER));
    // Older versions request eager push for all publishers at once.
    node.hears(THIRD, ControlMessage::Want { spans: Vec::new(), graft: true });
    node.gets(FIRST, gossip(PUBLISHER, 2, false)).gets(FIRST, gossip(OTHER, 2, false));
    assert_eq!(node.pushes(), [(2, vec![SECOND, THIRD]), (2, vec![THIRD])]);
    node.hears(SECOND, ControlMessage::Have(vec![span(PUBLISHER, 3)]))
        .gets(FIRST, gossip(PUBLISHER, 3, false));
    assert_eq!(node.pushes(), [(3, vec![THIRD])]);
    node.hears(THIRD, ControlMessage::Prune).gets(FIRST, gossip(PUBLISHER, 4, false));
    assert_eq!(node.pushes(), [(4, vec![SECOND])]);
    node.waits(Duration::from_millis(30));
    let announced = |effect: &Effect<Nothing>| match effect {
        Effect::Tell { word: ControlMessage::Have(spans), .. } => !spans.is_empty(),
        _ => false,
    };
    assert!(node.out.iter().any(announced), "lazy neighbours get an announcement");
}
