//! The losses that an operator has yet to see.

use bytes::Bytes;
use macula_proto::UnixMillis;
use prost::Message;

use crate::DropReason;

/// The metadata key under which the losses are stored.
pub(super) const LOSSES_KEY: u64 = 0;
/// Maximum number of losses that are listed by name. Further ones are added up by reason.
const NAMED_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Losses {
    stored: StoredLosses,
    is_changed: bool,
}

#[derive(Clone, PartialEq, Message)]
struct StoredLosses {
    // The number differs from those of an announcement, which is what older releases expect under every key.
    #[prost(message, repeated, tag = "15")]
    losses: Vec<StoredLoss>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct StoredLoss {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// Id of the subscribing node, or empty for this node.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) owner: Bytes,
    /// See [`DropReason::as_str`].
    #[prost(string, tag = "3")]
    pub(crate) reason: String,
    #[prost(uint64, tag = "4")]
    pub(crate) messages: u64,
    /// Time of the latest loss in Unix milliseconds, or `None` if it has not been saved yet.
    #[prost(uint64, optional, tag = "5")]
    pub(crate) last_at: Option<u64>,
}

impl Losses {
    pub(super) fn load(encoded: &[u8]) -> Self {
        Self { stored: StoredLosses::decode(encoded).unwrap_or_default(), is_changed: false }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &StoredLoss> {
        self.stored.losses.iter()
    }

    pub(crate) fn add(&mut self, name: &str, owner: &Bytes, reason: DropReason, messages: u64) {
        if messages == 0 {
            return;
        }
        let losses = &mut self.stored.losses;
        match losses
            .iter()
            .position(|it| it.name == name && it.owner == owner && it.reason == reason.as_str())
        {
            Some(known) => {
                losses[known].messages = losses[known].messages.saturating_add(messages);
                losses[known].last_at = None;
            }
            None if losses.len() >= NAMED_MAX && !name.is_empty() => {
                self.add("", &Bytes::new(), reason, messages);
            }
            None => losses.push(StoredLoss {
                name: name.into(),
                owner: owner.clone(),
                reason: reason.as_str().into(),
                messages,
                last_at: None,
            }),
        }
        self.is_changed = true;
    }

    /// Reverses an [`add`](Self::add) for this node, as far as the loss is still listed by name.
    pub(crate) fn retract(&mut self, name: &str, reason: DropReason, messages: u64) {
        self.stored.losses.retain_mut(|loss| {
            if loss.name == name && loss.owner.is_empty() && loss.reason == reason.as_str() {
                loss.messages = loss.messages.saturating_sub(messages);
                self.is_changed = true;
            }
            loss.messages > 0
        });
    }

    pub(crate) fn take(&mut self) -> Vec<StoredLoss> {
        self.is_changed |= !self.stored.losses.is_empty();
        std::mem::take(&mut self.stored.losses)
    }

    /// Returns the value to store, if the losses have changed since the last call.
    pub(super) fn take_change(&mut self, now: UnixMillis) -> Option<Vec<u8>> {
        std::mem::take(&mut self.is_changed).then(|| {
            self.stored.losses.iter_mut().for_each(|loss| _ = loss.last_at.get_or_insert(now.0));
            self.stored.encode_to_vec()
        })
    }
}
