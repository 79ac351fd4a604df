//! Sealed registers: each value proves itself by whom it was written, and when.
//!
//! ```text
//!   value, signed with its time ──▶ keeper ── Proofs: is it so? ──▶ taken in, under the time that the value says
//! ```
//!
//! So whoever keeps a value or passes it on can neither change it nor write an old one once more. What the values are is known to those who
//! write and read them alone. Applications cannot open these objects, and lists do not show them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Name, NodeId, Realm, UnixMillis};
use macula_transport::Transport;
use tokio::time::timeout;

use super::actor::Actor;
use super::copies::CopiesId;
use super::find::Which;
use super::message::Message;
use super::object::{Change, Content, Kind, Object, ObjectId, Part as ChangePart};
use super::register::Register;
use super::service::{Part, Result, SharedState, StateError};
use super::stamp::Stamp;
use super::wall_clock::horizon;

/// How long whoever writes a value waits until all keepers have it.
const KEPT_MAX: Duration = Duration::from_secs(2);

/// By whom and when a sealed value was written, as it says itself. Of two values, the one that is greater in this order stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Written {
    /// When.
    pub at: UnixMillis,
    /// By whom.
    pub by: NodeId,
    /// Tells apart what a node writes at the same time.
    pub number: u64,
    /// When the value is over.
    pub until: Option<UnixMillis>,
}

/// Reads what sealed values say of themselves.
pub trait Proofs: Send + Sync + 'static {
    /// `None` if nobody who may write this register has signed the value.
    fn written(&self, realm: &Realm, name: &Name, value: &Bytes) -> Option<Written>;

    /// Is told of values for which [`written`](Self::written) is asked next: it may take less to check them together.
    fn prepare(&self, _values: &[&Bytes]) {}

    /// When the value is over, with all that was ever in its register before, if it says so: it is forgotten some minutes after that.
    fn gone_by(&self, _value: &Bytes) -> Option<UnixMillis> {
        None
    }
}

/// The same proofs, for replicas.
#[derive(Clone, Default)]
pub(super) struct Sealed(Option<Arc<dyn Proofs>>);

impl Sealed {
    pub(super) fn by(proofs: Arc<dyn Proofs>) -> Self {
        Self(Some(proofs))
    }

    /// When all is over that was ever in a sealed register, if its value says so.
    pub(super) fn gone_by(&self, object: &Object) -> Option<UnixMillis> {
        match object.content() {
            Content::Register(register) => self.0.as_ref()?.gone_by(register.raw()?),
            Content::Counter(_) | Content::Rows(_) => None,
        }
    }
}

impl std::fmt::Debug for Sealed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sealed(..)")
    }
}

/// A sealed value that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedValue {
    /// The name of its register.
    pub name: Name,
    /// As it was written.
    pub value: Bytes,
    /// Whether this node has checked its proof, when it took the value in.
    pub is_proven: bool,
}

impl Written {
    fn to_change(self, value: Bytes) -> Change {
        let stamp = Stamp::at(self.at, Actor::new(&self.by, self.number));
        let register = Register::sealed(value, stamp, self.until);
        Change { life: Stamp::default(), part: ChangePart::Register(register) }
    }
}

fn id(name: &Name) -> ObjectId {
    ObjectId { name: name.clone(), kind: Kind::Sealed }
}

impl<T: Transport> SharedState<T> {
    /// Has sealed values checked by these proofs. Until then, none is taken in. Call it once, before use.
    pub fn with_proofs(&self, proofs: Arc<dyn Proofs>) {
        for part in self.inner.realms.values() {
            part.replica.lock().sealed = Sealed::by(proofs.clone());
        }
        // A second call changes nothing.
        let _ = self.inner.proofs.set(proofs);
    }

    /// Returns whether a sealed value with this time lies too far in the future to be accepted, by this node's clock. A value with a
    /// correct time replaces it.
    pub fn is_sealed_ahead(&self, at: UnixMillis) -> bool {
        Stamp::at(at, Actor::default()).is_ahead(horizon(Kind::Sealed, self.inner.now().unix))
    }

    /// Returns whether any other node that stores this sealed register is currently reachable.
    pub fn has_other_sealed_replicas(&self, realm: &Realm, name: &Name) -> bool {
        let Ok(part) = self.part(realm) else { return false };
        let replica = part.replica.lock();
        replica.keepers.others(id(name).shard()).iter().any(|node| replica.keepers.is_there(node))
    }

    /// Whether a message brings no sealed value that is not proven.
    pub(super) fn is_proven(&self, realm: &Realm, message: &Message) -> bool {
        let (Message::Changed { id, change, .. }
        | Message::Whole { id, change, .. }
        | Message::Rows { id, change, .. }) = message
        else {
            return true;
        };
        if id.kind != Kind::Sealed {
            return true;
        }
        let ChangePart::Register(register) = &change.part else { return false };
        let Some(value) = register.raw() else {
            // Whoever has nothing asks with that.
            return *change == Object::new(id.kind).whole();
        };
        let written = self.inner.proofs.get().and_then(|proofs| proofs.written(realm, &id.name, value));
        written.is_some_and(|written| *change == written.to_change(value.clone()))
    }

    /// Writes a value that proves itself, unless a later one is there. Returns how many nodes keep it: all that are there, or fewer if one does
    /// not answer in time.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`], [`StateError::Edit`]: there is no room for it. [`StateError::Copies`]: only this node has it, and others get it
    /// once they can be reached. [`StateError::Unsaved`]: there are no others, and this node's disk does not take it.
    pub async fn seal(&self, realm: &Realm, name: &Name, value: Bytes, written: Written) -> Result<usize> {
        let part = self.part(realm)?;
        self.meet(realm, part);
        let id = id(name);
        let made = part.replica.lock().put(self.inner.now(), &id, &written.to_change(value))?;
        part.tell_watchers();
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
        let saved = async {
            if !self.inner.store.is_durable() {
                return Ok(());
            }
            let slow = || StateError::Unsaved(format!("the disk has not answered for {KEPT_MAX:?}").into());
            timeout(KEPT_MAX, part.until_saved(made.save)).await.unwrap_or_else(|_| Err(slow()))
        };
        let copied = async {
            match made.copies {
                Some(copies) => part.until_copied(copies).await,
                None => (0, 0),
            }
        };
        let (saved, (copies, others)) = tokio::join!(saved, copied);
        let is_mine = others == 0 || part.replica.lock().keepers.is_mine(id.shard());
        match (copies + usize::from(saved.is_ok() && is_mine), saved) {
            (0, Err(unsaved)) if others == 0 => Err(unsaved),
            (0, _) => Err(StateError::Copies { copies: 0, wanted: others, waited: KEPT_MAX }),
            (kept, _) => Ok(kept),
        }
    }

    /// The value of a register, also if its time is over; and whether this is what the mesh knows, as far as can be told.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn sealed(&self, realm: &Realm, name: &Name) -> Result<(Option<SealedValue>, bool)> {
        let id = id(name);
        let object = self.open_any(realm, id.clone()).await?;
        let replica = self.part(realm)?.replica.lock();
        let value = match replica.get(&id).map(|holding| holding.object.content()) {
            Some(Content::Register(register)) => register.raw().cloned(),
            _ => None,
        };
        let is_known = replica.is_known(&id);
        drop((replica, object));
        let found = |value| SealedValue { name: name.clone(), value, is_proven: true };
        Ok((value.map(found), is_known))
    }

    /// The values of all registers of which the names begin so, those that are over only if `with_over`; and of how many parts of the realm
    /// there is no full answer.
    ///
    /// # Errors
    /// [`StateError::NotInRealm`].
    pub async fn all_sealed(
        &self,
        realm: &Realm,
        prefix: &str,
        with_over: bool,
    ) -> Result<(Vec<SealedValue>, usize)> {
        let which = if with_over { Which::SealedAndOver } else { Which::Sealed };
        let found = self.list(realm, prefix, usize::MAX, which).await?;
        let failed = found.iter().filter(|shard| !shard.is_complete).count();
        let values = found.into_iter().flat_map(|shard| {
            let value = move |object: Option<Object>| match object?.content() {
                Content::Register(register) => register.raw().cloned(),
                Content::Counter(_) | Content::Rows(_) => None,
            };
            shard.seen.into_iter().filter_map(move |(id, seen)| {
                Some(SealedValue { name: id.name, value: value(seen.object)?, is_proven: shard.is_own })
            })
        });
        Ok((values.collect(), failed))
    }
}

impl Part {
    /// Waits until all other keepers have a change. Returns how many have it, and how many are there.
    async fn until_copied(&self, id: CopiesId) -> (usize, usize) {
        let mut heard = self.heard.subscribe();
        let copies = || self.replica.lock().copies(id);
        let is_open = |(copies, possible)| copies < possible;
        let over = async { while is_open(copies()) && heard.changed().await.is_ok() {} };
        let _ = timeout(KEPT_MAX, over).await;
        let copies = copies();
        self.replica.lock().forget_copies(id);
        copies
    }
}
