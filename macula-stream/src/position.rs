//! Outbox positions, which a proxy uses to match the live and durable copies of a message.
//!
//! The encoding is described at `Publish.outbox_position` in the protocol's schema.

use bytes::{Buf as _, BufMut as _, Bytes};
use macula_proto::NodeId;
use macula_pubsub::Message;

use crate::SeriesLink;
use crate::series::{SERIES_BYTES, SERIES_MAX};
use crate::store::Origin;

/// Maximum number of proxies that one position lists.
const PROXIES_MAX: usize = 16;
/// Length of a position that lists one proxy.
const RECEIVED_BYTES: usize = 17 + 16;
const SHARED_ORDINAL: u64 = u64::MAX - 1;
const REPEATED_ORDINAL: u64 = u64::MAX;

/// The position of a message in its publisher's outbox, as seen by one proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutboxPosition {
    /// Random number that changes whenever the publisher restarts.
    pub run: u64,
    /// Number that increases within a run.
    pub sequence: u64,
    /// Whether the proxy gets a durable copy.
    pub copy: DurableCopy,
}

/// Whether a message is queued for a proxy's durable subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurableCopy {
    /// It is queued with this ordinal, which counts the publisher's messages for the proxy from 1.
    ///
    /// A live copy has 0 if the message must follow another publisher's backlog. For the publisher's own proxy, it
    /// has the sequence number of the previous message plus one. A durable copy from the backlog of an adopted proxy
    /// is [`INHERITED`](Self::INHERITED), [`SHARED`](Self::SHARED) or [`REPEATED`](Self::REPEATED).
    Queued(u64),
    /// It is queued for too many proxies to list them all.
    Unlisted,
    /// It is queued for other proxies only.
    None,
}

impl DurableCopy {
    /// A durable copy that was stored for an adopted proxy only.
    pub const INHERITED: Self = Self::Queued(0);
    /// A durable copy that was stored for an adopted proxy and for this one.
    pub const SHARED: Self = Self::Queued(SHARED_ORDINAL);
    /// A [shared](Self::SHARED) copy that this proxy has received before.
    pub const REPEATED: Self = Self::Queued(REPEATED_ORDINAL);

    /// Returns whether a durable copy comes from the backlog of an adopted proxy. It may follow later messages.
    pub const fn is_adopted(self) -> bool {
        matches!(self, Self::INHERITED | Self::SHARED | Self::REPEATED)
    }
}

impl OutboxPosition {
    /// The [adoption](Self::adoption_of) of a copy that the proxy has [claimed](crate::Durable::claim_for_proxy).
    pub const CLAIMED: u64 = u64::MAX;

    /// Returns the position of `message` for `proxy`. Every durable delivery has one, and a live message has one
    /// if it is queued for any proxy.
    pub fn of(message: &Message, proxy: &NodeId) -> Option<Self> {
        Self::decode(split_series(&message.outbox_position).0, proxy)
    }

    /// Returns whether the publisher of a live message did not know all proxies yet. It stores the message for them later.
    pub fn is_unrouted(message: &Message) -> bool {
        Self::of(message, &unknown_proxy()).is_some_and(|position| position.copy == DurableCopy::Queued(0))
    }

    /// Returns the series of a message, starting with that of its topic. Older publishers list none.
    pub fn series_of(message: &Message) -> impl Iterator<Item = SeriesLink> {
        SeriesLink::decode(split_series(&message.outbox_position).1)
    }

    /// Returns the number of the directive for which the publisher has sent an [adopted](DurableCopy::is_adopted) copy.
    ///
    /// The copies of one directive include all messages for the patterns that the proxy had when it issued that directive.
    pub fn adoption_of(message: &Message) -> u64 {
        let (position, _) = split_series(&message.outbox_position);
        position.get(RECEIVED_BYTES..).and_then(|mut it| it.try_get_u64().ok()).unwrap_or(0)
    }

    pub(crate) fn decode(mut encoded: &[u8], proxy: &NodeId) -> Option<Self> {
        let run = encoded.try_get_u64().ok()?;
        let sequence = encoded.try_get_u64().ok()?;
        let is_truncated = encoded.try_get_u8().ok()? != 0;
        let listed = encoded.as_chunks::<16>().0.iter().find_map(|entry| entry.strip_prefix(prefix(proxy)));
        let copy = match listed {
            Some(mut ordinal) => DurableCopy::Queued(ordinal.get_u64()),
            None if is_truncated => DurableCopy::Unlisted,
            None => DurableCopy::None,
        };
        Some(Self { run, sequence, copy })
    }
}

/// Returns the id that stands for all proxies of an [unrouted](OutboxPosition::is_unrouted) message.
pub(crate) fn unknown_proxy() -> NodeId {
    NodeId::try_from(&[0_u8; 32][..]).expect("the length is right")
}

/// Encodes a position with the message's ordinal for each proxy.
pub(crate) fn encode(run: u64, sequence: u64, ordinals: &[(NodeId, u64)]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(17 + 16 * ordinals.len().min(PROXIES_MAX));
    encoded.put_u64(run);
    encoded.put_u64(sequence);
    encoded.put_u8((ordinals.len() > PROXIES_MAX).into());
    for (proxy, ordinal) in ordinals.iter().take(PROXIES_MAX) {
        encoded.put_slice(prefix(proxy));
        encoded.put_u64(*ordinal);
    }
    encoded
}

/// Encodes the position of an entry that `proxy` has received. The number of its adoption, if any, follows the list.
pub(crate) fn encode_received(origin: &Origin, proxy: NodeId) -> Vec<u8> {
    let ordinal = match origin.predecessor {
        _ if !origin.is_shared => origin.ordinal,
        Origin::INHERITED => REPEATED_ORDINAL,
        _ => SHARED_ORDINAL,
    };
    let encoded = encode(origin.run, origin.sequence, &[(proxy, ordinal)]);
    match origin.adoption {
        0 => encoded,
        adoption => [&encoded[..], &adoption.to_be_bytes()].concat(),
    }
}

/// Appends an encoded list of series to an encoded position.
pub(crate) fn with_series(mut position: Vec<u8>, series: &[u8]) -> Bytes {
    let length = (series.len() / SERIES_BYTES).min(SERIES_MAX) * SERIES_BYTES;
    if length > 0 {
        position.put_slice(&series[..length]);
        position.put_u8(length as u8);
    }
    position.into()
}

/// Reverses [`with_series`]. A position without series has an odd length.
pub(crate) fn split_series(encoded: &[u8]) -> (&[u8], &[u8]) {
    match encoded.split_last().filter(|_| encoded.len().is_multiple_of(2)) {
        Some((length, rest)) => rest.split_at(rest.len().saturating_sub(usize::from(*length))),
        None => (encoded, &[]),
    }
}

fn prefix(node: &NodeId) -> &[u8] {
    &node.as_bytes()[..8]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::try_from(&[number; 32][..]).unwrap()
    }

    #[test]
    fn older_releases_ignore_the_series() {
        let plain = encode(7, 9, &[(node(1), 10)]);
        for count in 0..=SERIES_MAX {
            let series = vec![5; count * SERIES_BYTES];
            let encoded = with_series(plain.clone(), &series);
            assert_eq!(split_series(&encoded), (&plain[..], &series[..]));
            for proxy in [node(1), node(2)] {
                assert_eq!(OutboxPosition::decode(&encoded, &proxy), OutboxPosition::decode(&plain, &proxy));
            }
        }
    }

    #[test]
    fn each_proxy_finds_its_own_ordinal() {
        let copy = |proxies: u8, reader: u8| {
            let ordinals: Vec<_> = (1..=proxies).map(|n| (node(n), u64::from(n) * 10)).collect();
            let position = OutboxPosition::decode(&encode(7, 9, &ordinals), &node(reader)).unwrap();
            assert_eq!((position.run, position.sequence), (7, 9));
            position.copy
        };
        assert_eq!(copy(3, 2), DurableCopy::Queued(20));
        assert_eq!(copy(3, 4), DurableCopy::None);
        assert_eq!(copy(17, 16), DurableCopy::Queued(160));
        assert_eq!(copy(17, 17), DurableCopy::Unlisted);
        assert_eq!(OutboxPosition::decode(&[0; 16], &node(1)), None);
    }
}
