//! One node's part in a tree: which neighbours it has push to it, and what it pushes to them.

use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};
use macula_pubsub::tree::{
    Body, Effect, HOPS_UNKNOWN, Parcel, Span, StreamId, Tree, TreeConfig, TreeMetrics, Word,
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

/// No neighbours.
const PUBLISHER: u8 = 8;
const OTHER: u8 = 9;

fn contact(n: u8) -> Contact {
    Contact { id: NodeId::from_bytes([n; 32]), addrs: Vec::new() }
}

fn stream(publisher: u8) -> StreamId {
    StreamId { origin: contact(publisher).id, run: 1 }
}

fn parcel(publisher: u8, number: u64, answer: bool) -> Parcel<Nothing> {
    Parcel { stream: stream(publisher), number, since: 1, continued: false, hops: 2, answer, body: Nothing }
}

fn span(publisher: u8, number: u64) -> Span {
    Span { stream: stream(publisher), first: number, last: number, hops: HOPS_UNKNOWN, late: false }
}

/// A node with three neighbours, and what it does.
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
            tree.on_word(now, &contact(neighbour), Word::Ask { urgent: false }, &mut out);
        }
        Self { tree, now: Timestamp::from_start(Duration::from_secs(10)), out }
    }

    fn hears(&mut self, from: u8, word: Word) -> &mut Self {
        self.tree.on_word(self.now, &contact(from), word, &mut self.out);
        self
    }

    fn gets(&mut self, from: u8, parcel: Parcel<Nothing>) -> &mut Self {
        self.tree.on_parcel(self.now, contact(from).id, parcel, &mut self.out);
        self
    }

    fn waits(&mut self, time: Duration) -> &mut Self {
        self.now = self.now + time;
        self.tree.on_timeout(self.now, &mut self.out);
        self
    }

    /// The requests since the last time: to whom, for which numbers, and whether to push what follows.
    fn wants(&mut self) -> Vec<(u8, Vec<u64>, bool)> {
        let wants = self.out.drain(..).filter_map(|effect| match effect {
            Effect::Tell { to, word: Word::Want { spans, graft } } => {
                let numbers = spans.iter().flat_map(|span| span.first..=span.last).collect();
                Some((to.id.as_bytes()[0], numbers, graft))
            }
            _ => None,
        });
        wants.collect()
    }

    /// To whom messages were pushed since the last time, in order of number.
    fn pushes(&mut self) -> Vec<(u64, Vec<u8>)> {
        let pushes = self.out.drain(..).filter_map(|effect| match effect {
            Effect::Push { to, parcel } if !parcel.answer => {
                Some((parcel.number, to.iter().map(|id| id.as_bytes()[0]).collect()))
            }
            _ => None,
        });
        pushes.collect()
    }
}

#[test]
fn the_first_neighbour_that_has_a_publishers_message_pushes_all_that_follow() {
    let mut node = Node::new();
    node.hears(SECOND, Word::Have(vec![span(PUBLISHER, 1)]))
        .hears(FIRST, Word::Have(vec![span(PUBLISHER, 1)]));
    assert_eq!(node.wants(), [(SECOND, vec![1], true)]);
    node.gets(SECOND, parcel(PUBLISHER, 1, true)).hears(FIRST, Word::Have(vec![span(PUBLISHER, 2)]));
    node.waits(Duration::from_millis(500))
        .gets(SECOND, parcel(PUBLISHER, 2, false))
        .waits(Duration::from_secs(1));
    assert_eq!(node.wants(), [], "it came by itself");
    node.hears(FIRST, Word::Have(vec![span(OTHER, 1)]));
    assert_eq!(node.wants(), [(FIRST, vec![1], true)], "each publisher has a tree of its own");
}

#[test]
fn who_does_not_push_in_time_is_replaced_and_told_so_if_its_copy_comes_after_all() {
    let mut node = Node::new();
    node.gets(FIRST, parcel(PUBLISHER, 1, false));
    for number in [2, 3] {
        node.hears(SECOND, Word::Have(vec![span(PUBLISHER, number)]));
    }
    assert_eq!(node.wants(), []);
    node.waits(Duration::from_secs(1));
    assert_eq!(node.wants(), [(SECOND, vec![2, 3], true)], "nothing that follows the first is waited for");
    for number in [2, 3] {
        node.gets(SECOND, parcel(PUBLISHER, number, true));
    }
    node.gets(FIRST, parcel(PUBLISHER, 2, false));
    assert!(node.out.contains(&Effect::Tell { to: contact(FIRST), word: Word::Prune }));
    let delivered = node.out.iter().filter(|effect| matches!(effect, Effect::Deliver(_)));
    assert_eq!(delivered.count(), 2, "each once");
}

#[test]
fn only_the_publisher_whose_messages_come_twice_is_not_pushed_any_more() {
    let mut node = Node::new();
    let mut neighbour = Node::new();
    let want = |publisher| Word::Want { spans: vec![span(publisher, 1)], graft: true };
    for publisher in [PUBLISHER, OTHER] {
        neighbour.gets(SECOND, parcel(publisher, 1, false)).hears(FIRST, want(publisher));
    }
    node.gets(FIRST, parcel(PUBLISHER, 1, false)).gets(SECOND, parcel(OTHER, 1, false));
    node.out.clear();
    node.gets(FIRST, parcel(OTHER, 1, false));
    for effect in node.out.drain(..) {
        let Effect::Tell { to, word } = effect else { panic!("{effect:?}") };
        assert_eq!(to, contact(FIRST));
        neighbour.hears(FIRST, word);
    }
    neighbour.pushes();
    neighbour.gets(SECOND, parcel(PUBLISHER, 2, false)).gets(SECOND, parcel(OTHER, 3, false));
    assert_eq!(neighbour.pushes(), [(2, vec![FIRST])]);
}

#[test]
fn who_is_known_to_no_publisher_gets_what_came_to_its_neighbours_directly() {
    let mut unlisted = Node::new();
    unlisted.out.clear();
    unlisted.tree.set_unlisted(unlisted.now, true, &mut unlisted.out);
    let Some(Effect::Tell { to, word }) = unlisted.out.first().cloned() else { panic!("it says nothing") };
    assert_eq!(to, contact(FIRST));

    let mut neighbour = Node::new();
    neighbour.tree.on_direct(neighbour.now, parcel(PUBLISHER, 1, false), &mut neighbour.out);
    assert_eq!(neighbour.wants(), [], "all others get it directly, too");
    neighbour.hears(SECOND, word);
    neighbour.tree.on_direct(neighbour.now, parcel(PUBLISHER, 2, false), &mut neighbour.out);
    assert_eq!(neighbour.wants(), [(PUBLISHER, vec![2], false)], "a copy that is signed");
}

#[test]
fn a_feeder_that_goes_or_only_announces_is_replaced_at_once() {
    let mut node = Node::new();
    node.gets(FIRST, parcel(PUBLISHER, 1, false)).hears(FIRST, Word::Have(vec![span(PUBLISHER, 2)]));
    assert_eq!(node.wants(), [(FIRST, vec![2], true)]);
    node.gets(FIRST, parcel(PUBLISHER, 2, true)).hears(FIRST, Word::Leave);
    node.hears(THIRD, Word::Have(vec![span(PUBLISHER, 3)]));
    assert_eq!(node.wants(), [(THIRD, vec![3], true)]);
}

#[test]
fn many_missing_messages_are_not_waited_for() {
    let mut node = Node::new();
    node.gets(FIRST, parcel(PUBLISHER, 1, false));
    let many = TreeConfig::default().held_max as u64 / 2;
    node.hears(SECOND, Word::Have(vec![Span { first: 2, last: 1 + many, ..span(PUBLISHER, 0) }]));
    assert_eq!(node.wants(), []);
    node.hears(SECOND, Word::Have(vec![span(PUBLISHER, 2 + many)]));
    assert_eq!(node.wants(), [(SECOND, (2..=2 + many).collect(), true)]);
}

#[test]
fn neighbours_are_pushed_what_they_asked_for_and_nothing_that_they_have() {
    let mut node = Node::new();
    node.gets(FIRST, parcel(PUBLISHER, 1, false)).gets(FIRST, parcel(OTHER, 1, false));
    assert_eq!(node.pushes(), [], "nobody asked for anything");
    let want = |publisher| Word::Want { spans: vec![span(publisher, 1)], graft: true };
    node.hears(SECOND, want(PUBLISHER));
    // Older nodes do not say whose.
    node.hears(THIRD, Word::Want { spans: Vec::new(), graft: true });
    node.gets(FIRST, parcel(PUBLISHER, 2, false)).gets(FIRST, parcel(OTHER, 2, false));
    assert_eq!(node.pushes(), [(2, vec![SECOND, THIRD]), (2, vec![THIRD])]);
    node.hears(SECOND, Word::Have(vec![span(PUBLISHER, 3)])).gets(FIRST, parcel(PUBLISHER, 3, false));
    assert_eq!(node.pushes(), [(3, vec![THIRD])]);
    node.hears(THIRD, Word::Prune).gets(FIRST, parcel(PUBLISHER, 4, false));
    assert_eq!(node.pushes(), [(4, vec![SECOND])]);
    node.waits(Duration::from_millis(30));
    let announced = |effect: &Effect<Nothing>| matches!(effect, Effect::Tell { word: Word::Have(spans), .. } if !spans.is_empty());
    assert!(node.out.iter().any(announced), "all others are told of it");
}
