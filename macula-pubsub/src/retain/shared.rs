//! Retained values of programs that keep them in [`LastValues`]: the same promises as with the directory, for more and larger values.
//!
//! ```text
//!   publish_retained ─▶ later than what is there: signed, kept by all that are asked for it ─▶ then publish, as any message
//!   subscribe_with_retained ─▶ subscribe, then ask for the values ─▶ they come first, whatever the queue has room for
//! ```
//!
//! Members that know of the directory alone are served by `older.rs`.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::available_parallelism;
use std::time::Duration;

use macula_dht::{Directory, DirectoryError};
use macula_proto::{Action, Domain, Name, Realm, Signer, UnixMillis, seal, wire};
use macula_transport::Transport;
use prost::Message as _;

use crate::message::Content;
use crate::metrics::RefuseReason;
use crate::pubsub::Inner;
use crate::retain::kept::{FoundValue, KEPT_BYTES_MAX, KeptFound, KeptReader, KeptValue, LastValues};
use crate::retain::last_value::{Claim, Rank, gone_by, last_value};
use crate::retain::values::{Kept, Values};
use crate::{Pattern, Payload, RetainError};

/// So many values are opened at once. More are opened by threads of their own: each costs a signature.
const OPENED_AT_ONCE_MAX: usize = 64;

/// Where this node's retained values are kept, if not in the directory.
pub(crate) struct Shared {
    pub(super) values: Arc<dyn LastValues>,
    pub(super) reader: KeptReader,
    signer: Arc<dyn Signer>,
    /// Older members were seen, and what they left has not been taken over since.
    pub(super) had_older: AtomicBool,
}

impl Shared {
    pub(crate) fn new(values: Arc<dyn LastValues>, reader: KeptReader, signer: Arc<dyn Signer>) -> Self {
        Self { values, reader, signer, had_older: AtomicBool::new(false) }
    }

    /// Whether the directory counts as well.
    pub(super) fn has_older(&self) -> bool {
        self.has_older_members() || self.had_older.load(Relaxed)
    }

    /// Whether older members are there now.
    pub(super) fn has_older_members(&self) -> bool {
        let are_there = self.values.has_older_members();
        if are_there {
            self.had_older.store(true, Relaxed);
        }
        are_there
    }

    /// A message that is the topic's value until then, after these claims. `failed`: there may be others.
    fn seal(
        &self,
        rank: &Rank,
        content: &Content,
        until: Option<UnixMillis>,
        (claims, failed): &(Vec<Claim>, usize),
    ) -> Option<KeptValue> {
        let gone = until.filter(|_| *failed == 0).and_then(|until| gone_by(claims, until.max(rank.time())));
        let said = rank.of_kept(content, until, gone);
        let signed = seal(&*self.signer, Domain::RETAINED, said.encode_to_vec().into());
        let bytes = wire::KeptValue { value: Some(signed), record: None }.encode_to_vec().into();
        let mark = Claim::of(&content.realm, &content.topic, content.publisher, said, 0)?.mark();
        Some(KeptValue { bytes, mark })
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Has a message kept as the topic's value, for so long if that is said.
    pub(super) async fn keep_shared(
        &self,
        shared: &Shared,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        lifetime: Option<Duration>,
    ) -> Result<Kept, RetainError> {
        self.may_publish(realm, topic, &payload)?;
        let bytes = payload.bytes.len();
        if bytes > KEPT_BYTES_MAX {
            return Err(RetainError::TooLarge(bytes));
        }
        // Who cannot ask what is there goes by the clock.
        let before = self.said_of(shared, realm, topic).await;
        let mut content = self.content(realm, topic, payload);
        // From now on: the value may have a time that is hours ahead, as somebody with a wrong clock has published there before.
        let now = self.clock.unix();
        let until = |rank: &Rank| {
            let millis = u64::try_from(lifetime?.as_millis()).unwrap_or(u64::MAX);
            let until = now.0.saturating_add(millis.max(1));
            // If it were over at its own time, it would say that the topic is cleared.
            Some(UnixMillis(until + u64::from(until == rank.time().0)))
        };
        let stored = self.store_after(shared, &mut content, &before, until).await;
        let (rank, kept) = stored.ok_or(RetainError::TooLarge(bytes))?;
        if let Err(DirectoryError::Refused(cause)) = kept {
            return Err(RetainError::Refused(cause));
        }
        self.show_to_older(shared, &rank, &content, lifetime.is_none(), &before.0).await;
        Ok(Kept { payload: content.payload, number: content.sequence, holders: kept })
    }

    /// Leaves a topic without a value. Says whether there was one that this node may clear.
    pub(super) async fn clear_shared(
        &self,
        shared: &Shared,
        realm: &Realm,
        topic: &Name,
    ) -> Result<bool, DirectoryError> {
        let before = self.said_of(shared, realm, topic).await;
        let (claims, failed) = &before;
        if claims.is_empty() && *failed > 0 {
            return Err(DirectoryError::Unreachable { asked: *failed, waited: self.config.lookup_timeout });
        }
        let may_clear = self.check(realm, Action::Publish(topic)).is_ok();
        if last_value(claims.iter()).is_none() || !may_clear {
            return Ok(false);
        }
        let mut content = self.content(realm, topic, Payload::new(""));
        // A value that is over as soon as it is there.
        let stored = self.store_after(shared, &mut content, &before, |rank| Some(rank.time())).await;
        if let Some((rank, kept)) = stored {
            kept?;
            self.show_to_older(shared, &rank, &content, false, claims).await;
        }
        Ok(true)
    }

    /// Numbers and signs `content`, and stores it as the successor of the claims in `before`. Returns its rank and the number of
    /// nodes that have it, or `None` if it cannot be encoded.
    async fn store_after(
        &self,
        shared: &Shared,
        content: &mut Content,
        before: &(Vec<Claim>, usize),
        until: impl Fn(&Rank) -> Option<UnixMillis>,
    ) -> Option<(Rank, Result<usize, DirectoryError>)> {
        // Nothing may come in between: of two messages of this node, the later one has both the greater number and time.
        let now = self.clock.unix();
        let rank = self.rank(&before.0);
        content.sequence = self.reserve(&content.realm, &content.topic);
        let value = shared.seal(&rank, content, until(&rank), before)?;
        let kept = shared.values.keep(&content.realm, &content.topic, value).await;
        if matches!(kept, Ok(2..)) || !shared.values.is_ahead(rank.time()) {
            return Some((rank, kept));
        }
        // This clock may be the wrong one, and no peer can tell. With an earlier time, the value would lose once the peers are back.
        if !shared.values.has_other_replicas(&content.realm, &content.topic) {
            return Some((rank, kept));
        }
        // The previous value is from the future, and no peer accepted a time after it. So its clock was wrong, not this one.
        let rank = rank.at(now);
        let value = shared.seal(&rank, content, until(&rank), before)?;
        let kept = shared.values.keep(&content.realm, &content.topic, value).await;
        Some((rank, kept))
    }

    /// The values of all topics that match.
    pub(super) async fn find_shared(&self, shared: &Shared, realm: &Realm, pattern: &Pattern) -> Values {
        let has_older = shared.has_older();
        let KeptFound { mut values, mut failed } = match pattern.as_str().parse::<Name>() {
            Ok(topic) => shared.values.last(realm, &topic).await,
            Err(_) => shared.values.find(realm, pattern.literal_prefix(usize::MAX), has_older).await,
        };
        values.retain(|value| pattern.matches(&value.topic));
        let claims = self.open_values(shared, realm, values).await;
        if has_older {
            let mut all = self.claims_of(realm, pattern, &mut failed).await;
            for (topic, claim) in claims {
                // Behind the others: of two that say the same, the last one counts.
                all.entry(topic).or_default().push(claim);
            }
            return Values::of_claims(&all, failed);
        }
        let mut contents: Vec<Content> = claims.into_iter().filter_map(|(_, claim)| claim.value).collect();
        contents.sort_unstable_by(|one, other| one.topic.cmp(&other.topic));
        Values { contents, failed }
    }

    /// All that is said of a topic, what is shared last; and how many had no answer.
    async fn said_of(&self, shared: &Shared, realm: &Realm, topic: &Name) -> (Vec<Claim>, usize) {
        let mut claims = Vec::new();
        let mut failed = 0;
        if shared.has_older() {
            match self.claims(realm, topic).await {
                Ok(older) => claims = older,
                Err(_) => failed += 1,
            }
        }
        let found = shared.values.last(realm, topic).await;
        let kept = self.open_values(shared, realm, found.values).await;
        claims.extend(kept.into_iter().map(|(_, claim)| claim));
        (claims, failed + found.failed)
    }

    /// Reads values as they are now. Those that are none, or of somebody who may not publish there, are left out and counted.
    pub(super) async fn open_values(
        &self,
        shared: &Shared,
        realm: &Realm,
        mut values: Vec<FoundValue>,
    ) -> Vec<(Name, Claim)> {
        let realm = realm.clone();
        let reader = shared.reader.clone();
        let now = self.clock.unix();
        let open = move |values: Vec<FoundValue>| -> Vec<Result<(Name, Claim), RefuseReason>> {
            let unproven = values.iter().filter(|value| !value.is_proven).map(|value| &value.bytes);
            reader.prove(&unproven.collect::<Vec<_>>());
            let read = |found: FoundValue| {
                let claim = reader.claim(&realm, &found.topic, &found.bytes, found.is_proven);
                claim.map(|claim| (found.topic, claim.at(now)))
            };
            values.into_iter().map(read).collect()
        };
        let opened = if values.len() <= OPENED_AT_ONCE_MAX {
            open(values)
        } else {
            let share = values.len().div_ceil(available_parallelism().map_or(1, NonZeroUsize::get));
            let mut tasks = Vec::new();
            while !values.is_empty() {
                let rest = values.split_off(values.len().min(share));
                let some = std::mem::replace(&mut values, rest);
                let open = open.clone();
                tasks.push(tokio::task::spawn_blocking(move || open(some)));
            }
            let mut opened = Vec::new();
            for task in tasks {
                opened.extend(task.await.unwrap_or_default());
            }
            opened
        };
        let refused = |reason: &RefuseReason| self.metrics.refuse(*reason);
        opened.into_iter().filter_map(|claim| claim.inspect_err(refused).ok()).collect()
    }
}
