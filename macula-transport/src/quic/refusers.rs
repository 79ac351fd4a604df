//! Peers that refuse this node's certificate, by their own word: they may have heard of a revocation that this node has not.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::{NodeId, Timestamp};
use parking_lot::Mutex;

use super::warning::CertificateWarning;
use crate::Refusal;

/// Peers that are remembered.
const PEERS_MAX: usize = 64;
/// What a peer said so long ago is forgotten once another one lets this node in. A node that everybody refuses has nothing newer.
const STALE_AFTER: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
pub(crate) struct Refusers(Mutex<Words>);

#[derive(Debug, Default)]
struct Words {
    by_peer: BTreeMap<NodeId, Word>,
    /// When the log last spoke of each kind of refusal.
    logged: BTreeMap<&'static str, Timestamp>,
}

#[derive(Debug)]
struct Word {
    refusal: Refusal,
    since: Timestamp,
}

impl Refusers {
    /// Notes what a peer said, if it is about the certificate. The log says each thing once, whoever says it, and again only after
    /// [`STALE_AFTER`] if nobody who said so is remembered.
    pub(crate) fn refused(&self, peer: NodeId, refusal: Refusal, now: Timestamp) {
        if !refusal.is_of_certificate() {
            return;
        }
        if self.0.lock().note(peer, &refusal, now) {
            tracing::warn!("{}", CertificateWarning::by_peer(peer, refusal));
        }
    }

    /// A peer let this node in.
    pub(crate) fn accepted(&self, peer: &NodeId, now: Timestamp) {
        self.0.lock().by_peer.retain(|refuser, word| refuser != peer && now.since(word.since) < STALE_AFTER);
    }

    /// This node shows another certificate, which nobody has judged yet.
    pub(crate) fn forget(&self) {
        *self.0.lock() = Words::default();
    }

    /// Returns the oldest refusal. A revocation takes precedence, because no renewal fixes it.
    pub(crate) fn first(&self) -> Option<CertificateWarning> {
        let words = self.0.lock();
        let (peer, word) =
            words.by_peer.iter().min_by_key(|(_, word)| (word.refusal != Refusal::Revoked, word.since))?;
        Some(CertificateWarning::by_peer(*peer, word.refusal.clone()))
    }
}

impl Words {
    /// Remembers what a peer said while there is room. Returns whether the log should say it.
    fn note(&mut self, peer: NodeId, refusal: &Refusal, now: Timestamp) -> bool {
        let kind = refusal.label();
        let is_known = self.by_peer.values().any(|word| word.refusal.label() == kind);
        if self.by_peer.len() < PEERS_MAX || self.by_peer.contains_key(&peer) {
            let word =
                self.by_peer.entry(peer).or_insert_with(|| Word { refusal: refusal.clone(), since: now });
            word.refusal = refusal.clone();
        }
        let is_fresh = |at: &Timestamp| now.since(*at) < STALE_AFTER;
        let is_news = !is_known && !self.logged.get(kind).is_some_and(is_fresh);
        if is_news {
            self.logged.insert(kind, now);
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::SecretKey;

    use super::*;

    fn at(minutes: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(minutes * 60))
    }

    #[test]
    fn a_word_counts_until_its_peer_takes_it_back_or_others_outdate_it() {
        let [one, two, three] = [1, 2, 3].map(|seed| SecretKey::from_seed([seed; 32]).node_id());
        let refusers = Refusers::default();
        refusers.refused(one, Refusal::Realm, at(0));
        assert_eq!(refusers.first(), None, "that is not about the certificate");
        refusers.refused(one, Refusal::Revoked, at(0));
        refusers.refused(two, Refusal::Revoked, at(1));
        assert_eq!(refusers.first(), Some(CertificateWarning::by_peer(one, Refusal::Revoked)));
        refusers.accepted(&one, at(2));
        refusers.accepted(&three, at(15));
        assert_eq!(refusers.first(), Some(CertificateWarning::by_peer(two, Refusal::Revoked)));
        refusers.accepted(&three, at(16));
        assert_eq!(refusers.first(), None);
    }

    #[test]
    fn the_log_says_each_thing_once_however_many_say_it_or_change_their_mind() {
        let peer = |n: usize| {
            let mut bytes = [0; 32];
            bytes[..8].copy_from_slice(&n.to_be_bytes());
            NodeId::from_bytes(bytes)
        };
        let mut words = Words::default();
        let mut logged = |n: usize, refusal, minutes| words.note(peer(n), &refusal, at(minutes));
        let all = (0..PEERS_MAX * 2).filter(|n| logged(*n, Refusal::Revoked, 0)).count();
        let beyond = (0..PEERS_MAX).filter(|n| logged(PEERS_MAX * 2 + n, Refusal::Expired, 1)).count();
        assert_eq!((all, beyond), (1, 1));
        let changes = (0..100).filter(|n| {
            let refusal = if n % 2 == 0 { Refusal::UnknownAuthority } else { Refusal::Expired };
            logged(0, refusal, 2)
        });
        assert_eq!(changes.count(), 1);
        assert!(!logged(PEERS_MAX * 4, Refusal::Revoked, 60), "it is remembered who said so");
        assert!(logged(PEERS_MAX * 4, Refusal::UnknownAuthority, 60));
    }
}
