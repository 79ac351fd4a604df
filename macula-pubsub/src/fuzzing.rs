//! Fuzzing entry points for private decoders. Each panics if an invariant is violated, and returns whether
//! the input was accepted.

use bytes::Bytes;
use macula_proto::{Contact, Frame, FrameKind, NodeId, Verifier, wire};

use crate::deliver::run::Run;
use crate::fanout::wire::{self as tree, ControlFrame};
use crate::message::{Incoming, TreePosition};
use crate::retain::keys::read_shard;

const PEER: NodeId = NodeId::from_bytes([1; 32]);

/// Checks that a publish header survives a round trip, and that the payload sizes add up to the reported
/// total.
pub fn publish(frame: &Frame) -> bool {
    let again = |header: wire::Publish| {
        let Incoming { content, wait, scope, number, positions } =
            Incoming::from_wire(PEER, header, Bytes::new()).ok()?;
        Some(content.to_wire(wait, &scope, number, positions.iter().map(TreePosition::to_wire).collect()))
    };
    let Some(once) = frame.header().ok().and_then(again) else { return false };
    assert_eq!(again(once.clone()).as_ref(), Some(&once));
    let is_series = frame.kind() == FrameKind::PUBLISH_SERIES;
    let (mut run, _, is_whole) = Run::read(once.sequence, frame.payload().clone(), is_series);
    let messages = run.messages;
    let bytes = run.bytes;
    assert_eq!((0..messages).map(|_| run.next_payload().len()).sum::<usize>(), bytes);
    is_whole
}

/// Checks that a tree control message survives a round trip.
pub fn tree_word(frame: &Frame) -> bool {
    let link = frame.header::<wire::TreeLink>().unwrap_or_default();
    let from = Contact::from_wire(link.sender.as_ref()).map_or(PEER, |sender| sender.id);
    let again = |frame: &Frame| match tree::read_control(from, frame)? {
        (key, ControlFrame::Message(sender, message)) => tree::control(&key, &sender, &message).ok(),
        (key, ControlFrame::Invite(others)) => {
            tree::invitation(&key, &Contact { id: from, addrs: Vec::new() }, &others).ok()
        }
    };
    let Some(once) = again(frame) else { return false };
    assert_eq!(again(&once), Some(once));
    true
}

/// Checks that a tree message is forwarded unchanged.
pub fn tree_message(frame: &Frame, verifier: &dyn Verifier) -> bool {
    let Ok((_, gossip)) = tree::read_message(frame.clone(), verifier) else { return false };
    let forwarded = tree::message(&gossip).expect("message is signed").expect("message fits in a frame");
    assert_eq!(forwarded.header::<wire::TreeMessage>(), frame.header());
    assert_eq!(forwarded.payload(), frame.payload());
    true
}

/// Decodes a shard of the retained message index.
pub fn retained_index(value: &Bytes) -> bool {
    !read_shard(value).topics.is_empty()
}
