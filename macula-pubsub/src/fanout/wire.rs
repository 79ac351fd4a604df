//! Wire encoding of tree messages and control messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{
    Contact, Domain, Frame, FrameKind, NodeId, ProtoError, Realm, Signer, Verifier, open, seal, wire,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::key::TreeKey;
use crate::fanout::tree::{Body, CONTACTS_MAX, ControlMessage, Gossip, SPANS_MAX, Span, StreamId};
use crate::group::Scope;
use crate::message::{AckNumber, BadFrame, Content, Incoming, TreePosition};

/// Values of the `step` field in [`wire::TreeLink`].
mod step {
    pub(super) const ASK: u32 = 1;
    pub(super) const ASK_URGENTLY: u32 = 2;
    pub(super) const ACCEPT: u32 = 3;
    pub(super) const REFUSE: u32 = 4;
    pub(super) const LEAVE: u32 = 5;
    pub(super) const PRUNE: u32 = 6;
    pub(super) const EXCHANGE: u32 = 7;
    pub(super) const OTHERS: u32 = 8;
    pub(super) const INVITE: u32 = 9;
}

/// Content of a tree message. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TreeContent(Arc<TreeContentInner>);

#[derive(Debug)]
struct TreeContentInner {
    content: Content,
    scope: Scope,
    /// Acknowledgement number, if the nodes listed in the directory also receive the message directly and
    /// acknowledge it.
    number: Option<AckNumber>,
    /// The publisher's signature, or `None` for a direct copy, which cannot be forwarded.
    signed: Option<wire::Signed>,
}

impl TreeContent {
    /// Wraps a copy received directly from its publisher.
    pub(crate) fn direct(content: Content, scope: Scope) -> Self {
        Self(Arc::new(TreeContentInner { content, scope, number: None, signed: None }))
    }

    /// Signs a message published by this node.
    pub(crate) fn seal(
        content: Content,
        number: Option<AckNumber>,
        position: &TreePosition,
        payload_hash: Bytes,
        signer: &dyn Signer,
    ) -> Self {
        // Older versions receive acknowledged messages directly, so they must ignore this copy. They do so if
        // it is marked as a queue group failover (`handed_over`) but names no groups.
        let scope = Scope { grouped: true, handed_over: number.is_some(), ..Scope::default() };
        let publish = wire::Publish {
            publisher: Bytes::copy_from_slice(content.publisher.as_bytes()),
            ..content.to_wire(Duration::ZERO, &scope, number, Vec::new())
        };
        let body = wire::TreeBody {
            place: Some(position.to_wire()),
            publish: publish.encode_to_vec().into(),
            payload_sha256: payload_hash,
        };
        let signed = seal(signer, Domain::TREE, body.encode_to_vec().into());
        Self(Arc::new(TreeContentInner { content, scope, number, signed: Some(signed) }))
    }

    pub(crate) fn content(&self) -> &Content {
        &self.0.content
    }

    pub(crate) fn scope(&self) -> &Scope {
        &self.0.scope
    }

    /// Returns whether this is a direct copy from the publisher.
    pub(crate) fn is_direct(&self) -> bool {
        self.0.signed.is_none()
    }

    pub(crate) fn number(&self) -> Option<AckNumber> {
        self.0.number
    }
}

impl Body for TreeContent {
    fn bytes(&self) -> usize {
        let signed = self.0.signed.as_ref().map_or(0, |signed| signed.body.len());
        self.0.content.payload.bytes.len() + signed
    }
}

/// Returns the payload hash that the signature covers.
pub(crate) fn hash(payload: &Bytes) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(payload))
}

/// Encodes a message, or returns `None` if it is an unsigned direct copy, which cannot be forwarded.
pub(crate) fn message(gossip: &Gossip<TreeContent>) -> Option<Result<Frame, ProtoError>> {
    let TreeContentInner { content, signed, .. } = &*gossip.body.0;
    let header =
        wire::TreeMessage { signed: Some(signed.clone()?), hops: gossip.hops, answer: gossip.answer };
    Some(Frame::new(FrameKind::TREE_MESSAGE, &header, content.payload.bytes.clone()))
}

/// Decodes a tree message and verifies its signature.
pub(crate) fn read_message(
    frame: Frame,
    verifier: &dyn Verifier,
) -> Result<(TreeKey, Gossip<TreeContent>), BadFrame> {
    let header: wire::TreeMessage = frame.header().map_err(|_| BadFrame::Malformed)?;
    let payload = frame.into_payload();
    let (origin, body) =
        open(verifier, Domain::TREE, header.signed.as_ref()).map_err(|_| BadFrame::Publisher)?;
    let body: wire::TreeBody = macula_proto::decode(body).map_err(|_| BadFrame::Malformed)?;
    if body.payload_sha256 != hash(&payload) {
        return Err(BadFrame::Publisher);
    }
    let position = body.place.as_ref().and_then(TreePosition::from_wire).ok_or(BadFrame::Malformed)?;
    let publish: wire::Publish = macula_proto::decode(body.publish).map_err(|_| BadFrame::Malformed)?;
    let Incoming { content, scope, number, .. } = Incoming::from_wire(origin, publish, payload)?;
    if !position.pattern.matches(&content.topic) {
        return Err(BadFrame::Malformed);
    }
    let key = TreeKey { realm: content.realm.clone(), pattern: position.pattern.clone() };
    let tree_content =
        TreeContent(Arc::new(TreeContentInner { content, scope, number, signed: header.signed }));
    let gossip = gossip(&position, tree_content);
    Ok((key, Gossip { hops: header.hops, answer: header.answer, ..gossip }))
}

/// Combines a message with its position in a tree.
pub(crate) fn gossip(position: &TreePosition, body: TreeContent) -> Gossip<TreeContent> {
    Gossip {
        stream: StreamId { origin: body.content().publisher, run: position.run },
        number: position.number,
        since: position.since,
        continued: position.continued,
        hops: 0,
        answer: false,
        body,
    }
}

/// A decoded control frame.
#[derive(Debug)]
pub(crate) enum ControlFrame {
    Message(Contact, ControlMessage),
    /// An invitation to join the tree, with some current or prospective members.
    Invite(Vec<Contact>),
}

/// Encodes a control message sent by `me`.
pub(crate) fn control(key: &TreeKey, me: &Contact, message: &ControlMessage) -> Result<Frame, ProtoError> {
    let link = |step, others: &[Contact]| link(key, me, step, others);
    match message {
        ControlMessage::Ask { urgent: false } => link(step::ASK, &[]),
        ControlMessage::Ask { urgent: true } => link(step::ASK_URGENTLY, &[]),
        ControlMessage::Accept => link(step::ACCEPT, &[]),
        ControlMessage::Refuse { others } => link(step::REFUSE, others),
        ControlMessage::Leave => link(step::LEAVE, &[]),
        ControlMessage::Prune => link(step::PRUNE, &[]),
        ControlMessage::Others { others, reply: true } => link(step::EXCHANGE, others),
        ControlMessage::Others { others, reply: false } => link(step::OTHERS, others),
        ControlMessage::Have(spans) => {
            let realm = key.realm.to_wire();
            let pattern = key.pattern.to_string();
            let have = wire::TreeHave { realm, pattern, spans: spans.iter().map(span_to_wire).collect() };
            Frame::new(FrameKind::TREE_HAVE, &have, Bytes::new())
        }
        ControlMessage::Want { spans, graft } => {
            let realm = key.realm.to_wire();
            let pattern = key.pattern.to_string();
            let spans = spans.iter().map(span_to_wire).collect();
            let want = wire::TreeWant { realm, pattern, spans, graft: *graft };
            Frame::new(FrameKind::TREE_WANT, &want, Bytes::new())
        }
    }
}

/// Encodes an invitation.
pub(crate) fn invitation(key: &TreeKey, me: &Contact, others: &[Contact]) -> Result<Frame, ProtoError> {
    link(key, me, step::INVITE, others)
}

fn link(key: &TreeKey, me: &Contact, step: u32, others: &[Contact]) -> Result<Frame, ProtoError> {
    let asks = matches!(step, step::ASK | step::ASK_URGENTLY);
    let link = wire::TreeLink {
        realm: key.realm.to_wire(),
        pattern: key.pattern.to_string(),
        step,
        sender: asks.then(|| me.to_wire()),
        others: others.iter().take(CONTACTS_MAX).map(Contact::to_wire).collect(),
    };
    Frame::new(FrameKind::TREE_LINK, &link, Bytes::new())
}

/// Decodes a control frame received from `from`, or returns `None` if it is malformed.
pub(crate) fn read_control(from: NodeId, frame: &Frame) -> Option<(TreeKey, ControlFrame)> {
    let sender = Contact { id: from, addrs: Vec::new() };
    match frame.kind() {
        FrameKind::TREE_HAVE => {
            let have: wire::TreeHave = frame.header().ok()?;
            let spans = read_spans(&have.spans)?;
            Some((
                read_key(&have.realm, &have.pattern)?,
                ControlFrame::Message(sender, ControlMessage::Have(spans)),
            ))
        }
        FrameKind::TREE_WANT => {
            let want: wire::TreeWant = frame.header().ok()?;
            let message = ControlMessage::Want { spans: read_spans(&want.spans)?, graft: want.graft };
            Some((read_key(&want.realm, &want.pattern)?, ControlFrame::Message(sender, message)))
        }
        _ => read_link(sender, &frame.header().ok()?),
    }
}

fn read_link(from: Contact, link: &wire::TreeLink) -> Option<(TreeKey, ControlFrame)> {
    let key = read_key(&link.realm, &link.pattern)?;
    let others = || -> Option<Vec<Contact>> {
        let others = link.others.iter().take(CONTACTS_MAX);
        others.map(|contact| Contact::from_wire(Some(contact)).ok()).collect()
    };
    let message = match link.step {
        step::ASK | step::ASK_URGENTLY => {
            let sender = Contact::from_wire(link.sender.as_ref()).ok()?;
            let urgent = link.step == step::ASK_URGENTLY;
            // The addresses are taken on trust, but the id must match the authenticated peer.
            let is_itself = sender.id == from.id;
            return is_itself.then_some((key, ControlFrame::Message(sender, ControlMessage::Ask { urgent })));
        }
        step::ACCEPT => ControlMessage::Accept,
        step::REFUSE => ControlMessage::Refuse { others: others()? },
        step::LEAVE => ControlMessage::Leave,
        step::PRUNE => ControlMessage::Prune,
        step::EXCHANGE => ControlMessage::Others { others: others()?, reply: true },
        step::OTHERS => ControlMessage::Others { others: others()?, reply: false },
        step::INVITE => return Some((key, ControlFrame::Invite(others()?))),
        _ => return None,
    };
    Some((key, ControlFrame::Message(from, message)))
}

fn read_key(realm: &str, pattern: &str) -> Option<TreeKey> {
    Some(TreeKey { realm: Realm::from_wire(realm).ok()?, pattern: pattern.parse().ok()? })
}

fn span_to_wire(span: &Span) -> wire::TreeSpan {
    wire::TreeSpan {
        origin: Bytes::copy_from_slice(span.stream.origin.as_bytes()),
        run: span.stream.run,
        first: span.first,
        last: span.last,
        hops: span.hops,
        late: span.late,
    }
}

fn read_spans(spans: &[wire::TreeSpan]) -> Option<Vec<Span>> {
    let read = |span: &wire::TreeSpan| {
        let stream = StreamId { origin: NodeId::try_from(span.origin.as_ref()).ok()?, run: span.run };
        let first = span.first;
        let last = span.last;
        Some(Span { stream, first, last, hops: span.hops, late: span.late })
    };
    spans.iter().take(SPANS_MAX).map(read).collect()
}

#[cfg(test)]
mod tests {
    use macula_proto::{Ed25519Verifier, SecretKey};

    use super::*;
    use crate::Payload;

    fn key() -> TreeKey {
        TreeKey { realm: Realm::default(), pattern: "a.*".parse().unwrap() }
    }

    fn contact(n: u8) -> Contact {
        Contact { id: NodeId::from_bytes([n; 32]), addrs: vec![([10, 0, 0, n], 4_000).into()] }
    }

    fn sealed(secret: &SecretKey, topic: &str) -> Gossip<TreeContent> {
        let content = Content {
            realm: Realm::default(),
            topic: topic.parse().unwrap(),
            payload: Payload::new("hi").header("k", "v"),
            publisher: secret.node_id(),
            epoch: 7,
            sequence: 9,
            retained_as: 0,
            outbox_position: Bytes::new(),
            published_at: None,
            time: None,
        };
        let position = TreePosition { pattern: key().pattern, run: 3, number: 5, since: 2, continued: true };
        let payload_hash = hash(&content.payload.bytes);
        gossip(&position, TreeContent::seal(content, None, &position, payload_hash, secret))
    }

    #[test]
    fn signed_message_round_trips() {
        let sent = Gossip { hops: 4, answer: true, ..sealed(&SecretKey::from_seed([1; 32]), "a.b") };
        let frame = message(&sent).unwrap().unwrap();
        let (tree, received) = read_message(frame, &Ed25519Verifier).unwrap();
        assert_eq!(tree, key());
        let shape = |gossip: &Gossip<TreeContent>| {
            let Gossip { stream, number, since, continued, hops, answer, .. } = *gossip;
            (stream, number, since, continued, hops, answer)
        };
        assert_eq!(shape(&received), shape(&sent));
        assert_eq!(received.body.content().payload, sent.body.content().payload);
        assert_eq!((received.body.content().epoch, received.body.content().sequence), (7, 9));
        assert!(received.body.scope().grouped, "trees do not serve queue groups");
        assert_eq!(message(&received).unwrap().unwrap(), message(&sent).unwrap().unwrap());
    }

    #[test]
    fn tampered_message_is_rejected() {
        let sent = sealed(&SecretKey::from_seed([1; 32]), "a.b");
        let frame = message(&sent).unwrap().unwrap();
        let header: wire::TreeMessage = frame.header().unwrap();
        let refused = |header: &wire::TreeMessage, payload: &'static str| {
            let frame = Frame::new(FrameKind::TREE_MESSAGE, header, Bytes::from_static(payload.as_bytes()));
            read_message(frame.unwrap(), &Ed25519Verifier).unwrap_err()
        };
        assert_eq!(refused(&header, "ho"), BadFrame::Publisher);
        let mut signed = header.signed.clone().unwrap();
        signed.body = [signed.body.as_ref(), &[0]].concat().into();
        let changed = wire::TreeMessage { signed: Some(signed), ..header.clone() };
        assert_eq!(refused(&changed, "hi"), BadFrame::Publisher);
        assert_eq!(refused(&wire::TreeMessage { signed: None, ..header }, "hi"), BadFrame::Publisher);
        let elsewhere = sealed(&SecretKey::from_seed([1; 32]), "b.b");
        let frame = message(&elsewhere).unwrap().unwrap();
        assert_eq!(read_message(frame, &Ed25519Verifier).unwrap_err(), BadFrame::Malformed);
    }

    #[test]
    fn control_messages_round_trip() {
        let stream = StreamId { origin: contact(4).id, run: 8 };
        let spans = vec![Span { stream, first: 2, last: 9, hops: 3, late: true }];
        let words = [
            ControlMessage::Ask { urgent: false },
            ControlMessage::Ask { urgent: true },
            ControlMessage::Accept,
            ControlMessage::Refuse { others: vec![contact(7), contact(8)] },
            ControlMessage::Leave,
            ControlMessage::Prune,
            ControlMessage::Others { others: vec![contact(7)], reply: true },
            ControlMessage::Others { others: vec![], reply: false },
            ControlMessage::Have(vec![]),
            ControlMessage::Have(spans.clone()),
            ControlMessage::Want { spans, graft: true },
        ];
        for sent_message in words {
            let frame = control(&key(), &contact(1), &sent_message).unwrap();
            match read_control(contact(1).id, &frame) {
                Some((tree, ControlFrame::Message(from, received))) => {
                    assert_eq!((tree, received), (key(), sent_message.clone()));
                    let has_address = !from.addrs.is_empty();
                    assert_eq!(
                        (from.id, has_address),
                        (contact(1).id, matches!(sent_message, ControlMessage::Ask { .. }))
                    );
                }
                other => panic!("{sent_message:?} became {other:?}"),
            }
        }
        let invited = read_control(contact(1).id, &invitation(&key(), &contact(1), &[contact(2)]).unwrap());
        assert!(matches!(invited, Some((_, ControlFrame::Invite(others))) if others == [contact(2)]));
        let forged = control(&key(), &contact(1), &ControlMessage::Ask { urgent: true }).unwrap();
        assert!(read_control(contact(2).id, &forged).is_none(), "a forged sender is rejected");
    }
}
