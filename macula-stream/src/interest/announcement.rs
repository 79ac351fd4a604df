//! A node's signed list of its durable subscriptions.
//!
//! Sending and storing the whole list for each new subscription would cost the square of their number. A node therefore
//! appends to the encoded list, which protobuf merges, and only the end is sent and stored as an [`Amendment`]. The
//! signature always covers the whole list, so any node can pass it on to one that does not know amendments.

use bytes::Bytes;
use macula_proto::{Domain, NodeId, PublicKey, Signer, Verifier, decode, open, seal, wire};
use prost::Message as _;

use super::SUBSCRIPTIONS_MAX;
use crate::store::node_key;

/// Maximum size of one signed announcement. It must fit in a frame.
const ANNOUNCEMENT_BYTES_MAX: usize = 1_000 * 1024;
/// Maximum number of directives in a list from a peer.
const DIRECTIVES_MAX: usize = 1_000;
/// Size from which a list is amended.
const AMENDED_BYTES_MIN: usize = 1_024;
/// Size of an amendment from which the next addition replaces the whole list.
const AMENDMENT_BYTES_MAX: usize = 4 * 1024;

#[derive(Clone, Debug)]
pub(crate) struct Announcement {
    pub(super) owner: NodeId,
    pub(super) list: wire::DurableList,
    /// The encoded [`wire::Signed`], which is forwarded verbatim.
    signed: Bytes,
    envelope: wire::Signed,
    /// Length of the body's prefix that an amendment omits, or zero if the list is sent whole.
    kept_bytes: usize,
    /// Seconds of local uptime during which the owner has been offline. Not covered by the signature.
    pub(super) absent_secs: u64,
}

/// An announcement without the start of its body. Nothing in it is verified.
pub(crate) struct Amendment {
    pub(super) owner: NodeId,
    pub(super) version: u64,
    envelope: wire::Signed,
    kept_bytes: usize,
    absent_secs: u64,
}

impl Announcement {
    /// Signs a list. Returns `None` if it is too long.
    pub(crate) fn sign(signer: &dyn Signer, list: &wire::DurableList) -> Option<Self> {
        Self::of(seal(signer, Domain::DURABLE, list.encode_to_vec().into()).encode_to_vec().into())
    }

    /// Appends an entry and signs the result. Returns `None` if the list is too small to amend, or a limit is reached.
    pub(super) fn extend(
        &self,
        signer: &dyn Signer,
        version: u64,
        entry: wire::DurableListEntry,
    ) -> Option<Self> {
        let kept_bytes = self.base().len();
        if kept_bytes < AMENDED_BYTES_MIN || self.envelope.body.len() - kept_bytes >= AMENDMENT_BYTES_MAX {
            return None;
        }
        let addition = wire::DurableList { version, entries: vec![entry], ..wire::DurableList::default() };
        let body = [&self.envelope.body[..], &addition.encode_to_vec()].concat();
        let signed = seal(signer, Domain::DURABLE, body.into()).encode_to_vec();
        Some(Self { kept_bytes, ..Self::of(signed.into())? })
    }

    /// Decodes an announcement without verifying its signature.
    pub(crate) fn parse(received: wire::DurableAnnouncement) -> Option<Self> {
        Some(Self { absent_secs: received.absent_secs, ..Self::of(received.signed)? })
    }

    fn of(signed: Bytes) -> Option<Self> {
        if signed.len() > ANNOUNCEMENT_BYTES_MAX {
            return None;
        }
        let envelope: wire::Signed = decode(signed.clone()).ok()?;
        let owner = PublicKey::from_bytes(&envelope.public_key).ok()?.node_id();
        let list: wire::DurableList = decode(envelope.body.clone()).ok()?;
        let fits = list.entries.len() <= SUBSCRIPTIONS_MAX && list.orders.len() <= DIRECTIVES_MAX;
        fits.then_some(Self { owner, list, signed, envelope, kept_bytes: 0, absent_secs: 0 })
    }

    pub(super) fn is_authentic(&self, verifier: &dyn Verifier) -> bool {
        open(verifier, Domain::DURABLE, Some(&self.envelope)).is_ok()
    }

    /// Returns the prefix of the body that later amendments omit.
    fn base(&self) -> &[u8] {
        if self.kept_bytes == 0 { &self.envelope.body } else { &self.envelope.body[..self.kept_bytes] }
    }

    /// Returns whether this is an amendment to the same whole list as `earlier`, or to `earlier` itself.
    pub(super) fn amends(&self, earlier: &Self) -> bool {
        self.kept_bytes > 0 && earlier.base().starts_with(self.base())
    }

    /// Returns this list as the base for later amendments.
    pub(super) fn into_whole(self) -> Self {
        Self { kept_bytes: 0, ..self }
    }

    /// Returns the number of entries in `earlier` if this list only appends to them.
    pub(super) fn common_entries(&self, earlier: &Self) -> Option<usize> {
        let is_extension = self.list.orders == earlier.list.orders
            && self.list.is_explicit == earlier.list.is_explicit
            && self.list.entries.starts_with(&earlier.list.entries);
        is_extension.then_some(earlier.list.entries.len())
    }

    /// Encodes the whole list.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let signed = self.signed.clone();
        wire::DurableAnnouncement { signed, absent_secs: self.absent_secs, ..Default::default() }
            .encode_to_vec()
    }

    /// Encodes the list as an amendment, if it is one.
    pub(super) fn encode_short(&self) -> Vec<u8> {
        let Ok(kept_bytes @ 1..) = u32::try_from(self.kept_bytes) else { return self.encode() };
        let end = wire::Signed { body: self.envelope.body.slice(self.kept_bytes..), ..self.envelope.clone() };
        let amendment = end.encode_to_vec().into();
        wire::DurableAnnouncement {
            signed: Bytes::new(),
            absent_secs: self.absent_secs,
            amendment,
            kept_bytes,
        }
        .encode_to_vec()
    }

    pub(super) fn bytes(&self) -> usize {
        self.signed.len()
    }

    pub(super) fn key(&self) -> u64 {
        node_key(self.owner.as_bytes())
    }
}

impl Amendment {
    pub(crate) fn parse(received: &wire::DurableAnnouncement) -> Option<Self> {
        let envelope: wire::Signed = decode(received.amendment.clone()).ok()?;
        let owner = PublicKey::from_bytes(&envelope.public_key).ok()?.node_id();
        let wire::DurableList { version, .. } = decode(envelope.body.clone()).ok()?;
        let kept_bytes = received.kept_bytes.try_into().ok()?;
        Some(Self { owner, version, envelope, kept_bytes, absent_secs: received.absent_secs })
    }

    /// Restores the omitted prefix from `earlier`. If the prefix differs, the result fails verification.
    pub(crate) fn complete(self, earlier: &Announcement) -> Option<Announcement> {
        let Self { envelope, kept_bytes, absent_secs, .. } = self;
        let body = [earlier.envelope.body.get(..kept_bytes)?, &envelope.body].concat().into();
        let whole = Announcement::of(wire::Signed { body, ..envelope }.encode_to_vec().into())?;
        Some(Announcement { kept_bytes, absent_secs, ..whole })
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Ed25519Verifier, SecretKey};

    use super::*;

    fn key() -> SecretKey {
        SecretKey::from_seed([1; 32])
    }

    fn entry(id: u64) -> wire::DurableListEntry {
        wire::DurableListEntry { id, definition: vec![0; 600].into(), ..Default::default() }
    }

    fn whole(version: u64, ids: [u64; 2]) -> Announcement {
        let list = wire::DurableList {
            version,
            entries: ids.map(entry).into(),
            is_explicit: true,
            ..Default::default()
        };
        Announcement::sign(&key(), &list).unwrap()
    }

    fn verified(announcement: Option<Announcement>) -> Option<(u64, Vec<u64>)> {
        let wire::DurableList { version, entries, is_explicit, .. } =
            announcement.filter(|it| it.is_authentic(&Ed25519Verifier))?.list;
        assert!(is_explicit);
        Some((version, entries.iter().map(|entry| entry.id).collect()))
    }

    fn complete(sent: &Announcement, earlier: &Announcement) -> Option<Announcement> {
        Amendment::parse(&decode(sent.encode_short().into()).unwrap())?.complete(earlier)
    }

    #[test]
    fn an_amendment_completes_only_its_own_list() {
        let first = whole(10, [1, 2]);
        let second = first.extend(&key(), 11, entry(3)).unwrap();
        let third = second.extend(&key(), 12, entry(4)).unwrap();
        for earlier in [&first, &second, &second.clone().into_whole()] {
            assert!(third.amends(earlier));
            assert_eq!(verified(complete(&third, earlier)), Some((12, vec![1, 2, 3, 4])));
        }
        for other in [whole(9, [1, 2]), whole(10, [1, 5])] {
            assert!(!third.amends(&other));
            assert_eq!(verified(complete(&third, &other)), None);
        }
    }

    #[test]
    fn a_completed_amendment_can_be_passed_on_as_a_whole_list() {
        let first = whole(10, [1, 2]);
        let second = first.extend(&key(), 11, entry(3)).unwrap();
        let passed_on = decode(complete(&second, &first).unwrap().encode().into()).unwrap();
        assert_eq!(verified(Announcement::parse(passed_on)), Some((11, vec![1, 2, 3])));
    }
}
