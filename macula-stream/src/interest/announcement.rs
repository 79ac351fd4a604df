//! A node's signed list of its durable subscriptions.
//!
//! Signing, sending and applying the whole list for each new subscription would cost the square of their number. During a
//! burst of additions, a node therefore signs an *amendment*, which has only the entries since its last whole list.

use bytes::Bytes;
use macula_proto::{Domain, NodeId, PublicKey, Signer, Verifier, decode, open, seal, wire};
use prost::Message as _;

use super::SUBSCRIPTIONS_MAX;
use crate::store::node_key;

/// Maximum size of one signed announcement. It must fit in a frame.
const ANNOUNCEMENT_BYTES_MAX: usize = 1_000 * 1024;
/// Maximum number of orders in a list from a peer.
const ORDERS_MAX: usize = 1_000;

/// A whole list with its latest amendment, if any, or an amendment alone.
#[derive(Clone, Debug)]
pub(crate) struct Announcement {
    pub(super) owner: NodeId,
    /// The list, with the amendment applied.
    pub(super) list: wire::DurableList,
    /// The encoded [`wire::Signed`] of the whole list, which is forwarded verbatim. Empty for an amendment alone.
    signed: Bytes,
    /// The same for the amendment.
    amendment: Bytes,
    /// Number of entries that come from the whole list.
    base_entries: usize,
    /// Seconds of local uptime during which the owner has been offline. Not covered by the signature.
    pub(super) absent_secs: u64,
}

impl Announcement {
    /// Signs a list, which is an amendment if it `amends` another. Returns `None` if it is too long.
    pub(super) fn sign(signer: &dyn Signer, list: wire::DurableList) -> Option<Self> {
        let domain = if list.amends == 0 { Domain::DURABLE } else { Domain::DURABLE_AMENDMENT };
        let signed = seal(signer, domain, list.encode_to_vec().into()).encode_to_vec().into();
        Self::of(signer.public_key().node_id(), list, signed)
    }

    fn of(owner: NodeId, list: wire::DurableList, signed: Bytes) -> Option<Self> {
        let fits = signed.len() <= ANNOUNCEMENT_BYTES_MAX
            && list.entries.len() <= SUBSCRIPTIONS_MAX
            && list.orders.len() <= ORDERS_MAX;
        let (signed, amendment, base_entries) = match list.amends {
            0 => (signed, Bytes::new(), list.entries.len()),
            _ => (Bytes::new(), signed, 0),
        };
        fits.then_some(Self { owner, list, signed, amendment, base_entries, absent_secs: 0 })
    }

    /// Decodes an announcement without verifying its signatures.
    pub(crate) fn parse(received: wire::DurableAnnouncement) -> Option<Self> {
        let part = |signed: Bytes, is_amendment: bool| {
            let envelope: wire::Signed = decode(signed.clone()).ok()?;
            let owner = PublicKey::from_bytes(&envelope.public_key).ok()?.node_id();
            Self::of(owner, decode(envelope.body).ok()?, signed).filter(|it| it.is_partial() == is_amendment)
        };
        let wire::DurableAnnouncement { signed, absent_secs, amendment } = received;
        if signed.is_empty() {
            return Some(Self { absent_secs, ..part(amendment, true)? });
        }
        let mut whole = part(signed, false)?;
        if !amendment.is_empty() {
            let amendment = part(amendment, true).filter(|amendment| whole.accepts(amendment))?;
            whole.amend(amendment);
        }
        Some(Self { absent_secs, ..whole })
    }

    pub(super) fn is_authentic(&self, verifier: &dyn Verifier) -> bool {
        let parts = [(&self.signed, Domain::DURABLE), (&self.amendment, Domain::DURABLE_AMENDMENT)];
        parts.into_iter().filter(|(signed, _)| !signed.is_empty()).all(|(signed, domain)| {
            decode(signed.clone()).is_ok_and(|envelope| open(verifier, domain, Some(&envelope)).is_ok())
        })
    }

    /// Returns whether this is an amendment alone.
    pub(super) fn is_partial(&self) -> bool {
        self.signed.is_empty()
    }

    pub(super) const fn is_amended(&self) -> bool {
        self.list.amends != 0
    }

    /// Returns the version of the whole list.
    pub(super) const fn base_version(&self) -> u64 {
        if self.is_amended() { self.list.amends } else { self.list.version }
    }

    /// Returns the entries that come from the amendment.
    pub(super) fn additions(&self) -> &[wire::DurableListEntry] {
        &self.list.entries[self.base_entries..]
    }

    /// Returns whether `amendment` is a newer one for this list, and keeps it within the limits.
    pub(super) fn accepts(&self, amendment: &Self) -> bool {
        amendment.owner == self.owner
            && amendment.list.amends == self.base_version()
            && amendment.list.version > self.list.version
            && self.base_entries + amendment.list.entries.len() <= SUBSCRIPTIONS_MAX
            && self.signed.len() + amendment.amendment.len() <= ANNOUNCEMENT_BYTES_MAX
    }

    /// Replaces the amendment with one that this list [accepts](Self::accepts).
    pub(super) fn amend(&mut self, amendment: Self) {
        self.list.entries.truncate(self.base_entries);
        self.list.entries.extend(amendment.list.entries);
        self.list.version = amendment.list.version;
        self.list.amends = amendment.list.amends;
        self.amendment = amendment.amendment;
        self.absent_secs = amendment.absent_secs;
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { signed, amendment, absent_secs, .. } = self;
        wire::DurableAnnouncement {
            signed: signed.clone(),
            absent_secs: *absent_secs,
            amendment: amendment.clone(),
        }
        .encode_to_vec()
    }

    pub(super) fn bytes(&self) -> usize {
        self.signed.len() + self.amendment.len()
    }

    pub(super) fn key(&self) -> u64 {
        node_key(self.owner.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::{Ed25519Verifier, SecretKey};

    use super::*;

    fn signed(seed: u8, version: u64, amends: u64, ids: &[u64]) -> Announcement {
        let entries = ids.iter().map(|&id| wire::DurableListEntry { id, ..Default::default() }).collect();
        let list = wire::DurableList { version, amends, entries, ..Default::default() };
        Announcement::sign(&SecretKey::from_seed([seed; 32]), list).unwrap()
    }

    fn receive(signed: &Bytes, amendment: &Bytes) -> Option<Vec<u64>> {
        let received = wire::DurableAnnouncement {
            signed: signed.clone(),
            absent_secs: 0,
            amendment: amendment.clone(),
        };
        let parsed = Announcement::parse(received).filter(|it| it.is_authentic(&Ed25519Verifier))?;
        Some(parsed.list.entries.iter().map(|entry| entry.id).collect())
    }

    #[test]
    fn an_amendment_extends_only_its_own_list() {
        let whole = signed(1, 10, 0, &[1]).signed;
        let amendment = signed(1, 11, 10, &[2]).amendment;
        assert_eq!(receive(&whole, &amendment), Some(vec![1, 2]));
        assert_eq!(receive(&whole, &signed(2, 11, 10, &[2]).amendment), None, "of another node");
        assert_eq!(receive(&whole, &signed(1, 11, 9, &[2]).amendment), None, "of another version");
        assert_eq!(receive(&amendment, &Bytes::new()), None, "it cannot pass for a whole list");
        let mut forged = amendment.to_vec();
        *forged.last_mut().unwrap() ^= 1;
        assert_eq!(receive(&whole, &forged.into()), None);
    }
}
