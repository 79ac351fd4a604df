//! Where authorization hooks in: one question, asked on receipt by every layer.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::{Key, Name, NodeId, Realm};

/// What a peer wants to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action<'a> {
    /// Publish to a topic.
    Publish(&'a Name),
    /// Subscribe to a pattern (given as text, because only pub/sub knows patterns).
    Subscribe(&'a str),
    /// Call a procedure.
    Call(&'a Name),
    /// Offer a procedure.
    Register(&'a Name),
    /// Store a record at a directory key. A key does not tell its realm, and whoever holds its records need not be in that
    /// realm: [`Access::realm`] is the default one and means nothing here. Who may use what is announced is asked again
    /// by pub/sub and calls, with the realm.
    Announce(Key),
    /// Use the realm's elections, locks, logs and sessions.
    Coordinate,
    /// Read or change a shared object.
    Share(&'a Name),
    /// Be a member of the realm's group, or have its members changed.
    Govern,
    /// Be in the realm at all. Only [`Gate::check_further`] is asked this.
    Enter,
    /// Keep the realm's shared objects and retained values for others, whatever their names. Only [`Gate::check_further`] is asked this.
    Keep,
}

impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Publish(topic) => write!(f, "publish to `{topic}`"),
            Self::Subscribe(pattern) => write!(f, "subscribe to `{pattern}`"),
            Self::Call(procedure) => write!(f, "call `{procedure}`"),
            Self::Register(procedure) => write!(f, "register `{procedure}`"),
            Self::Announce(key) => write!(f, "announce at key {}", key.short()),
            Self::Coordinate => f.write_str("use elections, locks and logs"),
            Self::Share(name) => write!(f, "use shared state `{name}`"),
            Self::Govern => f.write_str("be a member of the group, or change its members"),
            Self::Enter => f.write_str("take part"),
            Self::Keep => f.write_str("keep shared state and retained values for others"),
        }
    }
}

/// An object of a realm's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Object<'a> {
    /// An election: to stand in it.
    Election(&'a str),
    /// A lock: to take it.
    Lock(&'a str),
    /// A log: to append to it, read or delete it.
    Log(&'a str),
}

impl fmt::Display for Object<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Election(name) => write!(f, "stand in election `{name}`"),
            Self::Lock(name) => write!(f, "take lock `{name}`"),
            Self::Log(name) => write!(f, "use log `{name}`"),
        }
    }
}

/// A question to a [`Gate`].
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// Who asks: the authenticated peer, or this node itself.
    pub peer: NodeId,
    /// In which realm.
    pub realm: &'a Realm,
    /// What the peer wants to do.
    pub action: Action<'a>,
}

/// The answer "no", with what was asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("node {} may not {action} in realm `{realm}`", peer.short())]
pub struct Forbidden {
    /// Who asked.
    pub peer: NodeId,
    /// In which realm.
    pub realm: Realm,
    /// What was asked, in words.
    pub action: String,
}

/// See [`Gate::generation`].
pub const UNCOUNTED: u64 = 1 << 63;

/// Decides whether a peer may do something. Called on receipt, on the hot path: it must not block.
pub trait Gate: Send + Sync + 'static {
    /// Lets the access through, or says no.
    ///
    /// # Errors
    /// [`Forbidden`] when policy does not allow it.
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden>;

    /// The same for one object of a group. It is asked after [`check`](Self::check) has allowed [`Action::Coordinate`].
    ///
    /// # Errors
    /// [`Forbidden`] when policy does not allow it.
    fn check_object(&self, _peer: NodeId, _realm: &Realm, _object: Object<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    /// Whether a peer, or this node, may do something where gates of the first release are not asked, so that these keep their meaning:
    /// this node is about to call, or to rely on what a peer offers, announced or may read at a keeper.
    ///
    /// # Errors
    /// [`Forbidden`] when policy does not allow it.
    fn check_further(&self, _access: Access<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    /// Seals what this node leaves in the directory at `key` for the members of a realm: the nodes that keep it may be in others. Equal
    /// values stay equal, and none grows by more than [`SEAL_BYTES_MAX`](crate::limits::SEAL_BYTES_MAX) bytes. By default, a value stays as it is.
    fn seal(&self, _realm: &Realm, _key: &Key, value: Bytes) -> Bytes {
        value
    }

    /// Reads what a member of the realm left there, sealed or not; `None` if this node does not have the key.
    fn unseal(&self, _realm: &Realm, _key: &Key, value: &Bytes) -> Option<Bytes> {
        Some(value.clone())
    }

    /// A number from 1 on that grows whenever an answer may have changed. Answers may be remembered until then, but not from [`UNCOUNTED`]
    /// on: a gate that does not notice all changes is asked each time.
    fn generation(&self) -> u64 {
        UNCOUNTED
    }

    /// Is told that a peer wanted something that it may not, and did not get it: for the log and for counters.
    fn refused(&self, _forbidden: &Forbidden) {}
}

/// Questions about what a peer has just asked for: a refusal is [told](Gate::refused).
impl dyn Gate + '_ {
    /// Whether its answers may be remembered, see [`Gate::generation`].
    pub fn is_counting(&self) -> bool {
        self.generation() < UNCOUNTED
    }

    /// See [`Gate::check`].
    ///
    /// # Errors
    /// The same.
    pub fn admit(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.check(access).inspect_err(|forbidden| self.refused(forbidden))
    }

    /// See [`Gate::check_further`].
    ///
    /// # Errors
    /// The same.
    pub fn admit_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.check_further(access).inspect_err(|forbidden| self.refused(forbidden))
    }
}

/// That a [`Gate`] has allowed something, for as long as it says the same.
///
/// Whoever asks the same question with each message pays one comparison for it.
#[derive(Debug, Default)]
pub struct Permit(AtomicU64);

impl Permit {
    /// Asks, unless the answer was yes and is the same.
    ///
    /// # Errors
    /// The refusal. It is not remembered.
    pub fn check<E>(&self, gate: &dyn Gate, ask: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        // Read first: a change in between makes the answer old at once.
        let generation = gate.generation();
        if generation >= UNCOUNTED || self.0.load(Ordering::Relaxed) != generation {
            ask()?;
            self.0.store(generation, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The gate of a mesh without a policy: everything is allowed.
#[derive(Clone, Copy, Debug, Default)]
pub struct AllowAll;

impl Gate for AllowAll {
    fn check(&self, _access: Access<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    fn generation(&self) -> u64 {
        1
    }
}

impl Access<'_> {
    /// The refusal of this access.
    pub fn forbidden(&self) -> Forbidden {
        Forbidden { peer: self.peer, realm: self.realm.clone(), action: self.action.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counting(AtomicU64);

    impl Gate for Counting {
        fn check(&self, _access: Access<'_>) -> Result<(), Forbidden> {
            Ok(())
        }

        fn generation(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn a_permit_stands_until_the_gate_may_answer_differently() {
        let gate = Counting(AtomicU64::new(7));
        let permit = Permit::default();
        let asked = |answer: Result<(), ()>| {
            let mut was_asked = false;
            let outcome = permit.check(&gate, || {
                was_asked = true;
                answer
            });
            (was_asked, outcome)
        };
        assert_eq!(asked(Err(())), (true, Err(())));
        assert_eq!(asked(Ok(())), (true, Ok(())), "a refusal is not remembered");
        assert_eq!(asked(Err(())), (false, Ok(())));
        gate.0.store(8, Ordering::Relaxed);
        assert_eq!(asked(Err(())), (true, Err(())), "from the next question on");
        gate.0.store(UNCOUNTED + 8, Ordering::Relaxed);
        assert_eq!(
            (asked(Ok(())), asked(Ok(()))),
            ((true, Ok(())), (true, Ok(()))),
            "it does not notice all changes"
        );
    }
}
