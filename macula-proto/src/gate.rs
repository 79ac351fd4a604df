//! The authorization hook that every layer consults when it receives a request.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::spelling::readable;
use crate::{Key, Name, NodeId, Realm};

/// An action that requires authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action<'a> {
    /// Publish to a topic.
    Publish(&'a Name),
    /// Subscribe to a pattern. It is passed as text because the pattern type belongs to the pub/sub crate.
    Subscribe(&'a str),
    /// Call a procedure.
    Call(&'a Name),
    /// Register a procedure.
    Register(&'a Name),
    /// Store a record at a directory key.
    ///
    /// The realm cannot be derived from a key, and the nodes that store the record may not belong to that
    /// realm. [`Access::realm`] is therefore set to the default realm and should be ignored. Pub/sub and RPC
    /// check the permission again with the actual realm before they use a record.
    Announce(Key),
    /// Use the realm's elections, locks, logs and sessions.
    Coordinate,
    /// Read or change a shared object.
    Share(&'a Name),
    /// Be a member of the realm's consensus group, or change its membership.
    Govern,
    /// Take part in the realm. Only passed to [`Gate::check_further`].
    Enter,
    /// Store replicas of any of the realm's shared objects and retained values. Only passed to
    /// [`Gate::check_further`].
    Keep,
    /// Have a durable subscription to a pattern, which makes its publishers store messages. It is checked in
    /// addition to [`Subscribe`](Self::Subscribe).
    SubscribeDurably(&'a str),
    /// Subscribe durably to a pattern, except for the topics that deny rules exclude. Only passed to
    /// [`Gate::check_further`].
    SubscribeWithExceptions(&'a str),
    /// Have publishers store the messages of a pattern for a gateway's sessions, although
    /// [`SubscribeDurably`](Self::SubscribeDurably) is denied. Only passed to [`Gate::allows_part`].
    SubscribeForSessions(&'a str),
    /// Receive the messages of a pattern on behalf of a gateway user or a plugin. Only passed to
    /// [`Gate::check_further`] and [`Gate::allows_part`].
    SubscribeAs {
        /// The user's name.
        user: &'a str,
        /// The pattern.
        pattern: &'a str,
    },
    /// Publish to at least one topic of a pattern. Only passed to [`Gate::check_further`].
    PublishWithin(&'a str),
    /// Delete, discard or move the durable subscriptions of other nodes. Only passed to [`Gate::check_further`].
    Operate,
    /// Stop another node's capture into a log, delete that log or set its retention. It is checked in addition to
    /// [`Object::Log`]. Only passed to [`Gate::check_further`].
    ManageCapture(&'a str),
    /// Remove another node from the realm's consensus group. It is checked in addition to [`Govern`](Self::Govern).
    /// Only passed to [`Gate::check_further`].
    RemoveMember(NodeId),
}

impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Publish(topic) => write!(f, "publish to `{}`", readable(topic.as_str())),
            Self::Subscribe(pattern) => write!(f, "subscribe to `{}`", readable(pattern)),
            Self::SubscribeDurably(pattern)
            | Self::SubscribeWithExceptions(pattern)
            | Self::SubscribeForSessions(pattern) => {
                write!(f, "have a durable subscription to `{}`", readable(pattern))
            }
            Self::SubscribeAs { user, pattern } => {
                write!(f, "subscribe to `{}` for the user `{}`", readable(pattern), user.escape_debug())
            }
            Self::PublishWithin(pattern) => write!(f, "publish to any topic of `{}`", readable(pattern)),
            Self::Operate => f.write_str(
                "change the durable subscriptions of other nodes, which needs `admin = \"operator\"`",
            ),
            Self::ManageCapture(log) => {
                write!(f, "stop another node's capture into log `{log}`, or delete or trim that log")
            }
            Self::RemoveMember(node) => write!(f, "remove node {} from the group", node.short()),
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

/// An object managed by a realm's consensus group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Object<'a> {
    /// An election to campaign in.
    Election(&'a str),
    /// A lock to acquire.
    Lock(&'a str),
    /// A log to append to, read or delete.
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

/// An access request that a [`Gate`] allows or denies.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    /// The requester: an authenticated peer or the local node.
    pub peer: NodeId,
    /// The realm of the request.
    pub realm: &'a Realm,
    /// The requested action.
    pub action: Action<'a>,
}

/// The error returned when access is denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("node {} may not {action} in realm `{realm}`", peer.short())]
pub struct Forbidden {
    /// The requester.
    pub peer: NodeId,
    /// The realm of the request.
    pub realm: Realm,
    /// Human-readable description of the denied action.
    pub action: String,
}

/// Threshold for [`Gate::generation`]: decisions are not cached while the generation is at or above this
/// value.
pub const UNCOUNTED: u64 = 1 << 63;

/// Decides whether a peer may perform an action. It is called on the receive path and must not block.
pub trait Gate: Send + Sync + 'static {
    /// Allows or denies an access.
    ///
    /// # Errors
    /// Returns [`Forbidden`] if the policy denies it.
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden>;

    /// Allows or denies access to a specific election, lock or log. Called after [`check`](Self::check) has
    /// allowed [`Action::Coordinate`].
    ///
    /// # Errors
    /// Returns [`Forbidden`] if the policy denies it.
    fn check_object(&self, _peer: NodeId, _realm: &Realm, _object: Object<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    /// Performs additional access checks. The default implementation allows everything.
    ///
    /// This is called before the local node makes a call, before it trusts a peer's procedure registration or
    /// announcement, and before it lets a peer read from a replica. It is separate from
    /// [`check`](Self::check) so that gates written for the first release behave as before.
    ///
    /// # Errors
    /// Returns [`Forbidden`] if the policy denies the access.
    fn check_further(&self, _access: Access<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    /// Allows or denies changes to a shared object. Called after [`Action::Share`] has been allowed, so a denial leaves
    /// the peer with read access. The default implementation allows everything.
    ///
    /// # Errors
    /// Returns [`Forbidden`] if the peer may only read the object.
    fn check_change(&self, _peer: NodeId, _realm: &Realm, _object: &Name) -> Result<(), Forbidden> {
        Ok(())
    }

    /// Returns whether a subscription that [`check`](Self::check) denies may still receive `topic`, which its pattern
    /// matches. Without a `topic`, returns whether it may receive any topic.
    ///
    /// The action is [`Action::Subscribe`] or one of its durable forms. The default implementation returns `false`.
    fn allows_part(&self, _access: Access<'_>, _topic: Option<&Name>) -> bool {
        false
    }

    /// Encrypts a directory value at `key` for the members of a realm, since the nodes that store it may
    /// belong to other realms.
    ///
    /// Encryption must be deterministic and add at most [`SEAL_BYTES_MAX`](crate::limits::SEAL_BYTES_MAX)
    /// bytes. The default implementation returns the value unchanged.
    fn seal(&self, _realm: &Realm, _key: &Key, value: Bytes) -> Bytes {
        value
    }

    /// Decrypts a directory value, or returns it unchanged if it is not encrypted. Returns `None` if this
    /// node lacks the realm's key.
    fn unseal(&self, _realm: &Realm, _key: &Key, value: &Bytes) -> Option<Bytes> {
        Some(value.clone())
    }

    /// Returns a counter that starts at 1 and increases whenever a decision may have changed.
    ///
    /// Callers may cache decisions while it stays the same. A gate that cannot detect every change returns
    /// [`UNCOUNTED`] or more, and is then consulted for every access.
    fn generation(&self) -> u64 {
        UNCOUNTED
    }

    /// Called after a peer's request was denied, so that the gate can log and count it.
    fn refused(&self, _forbidden: &Forbidden) {}
}

/// Convenience methods for authorizing incoming requests.
impl dyn Gate + '_ {
    /// Returns whether decisions may be cached. See [`Gate::generation`].
    pub fn is_counting(&self) -> bool {
        self.generation() < UNCOUNTED
    }

    /// Calls [`Gate::check`] and reports a denial to [`Gate::refused`].
    ///
    /// # Errors
    /// Returns [`Forbidden`] if the policy denies the access.
    pub fn admit(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.check(access).inspect_err(|forbidden| self.refused(forbidden))
    }

    /// Calls [`Gate::check_further`] and reports a denial to [`Gate::refused`].
    ///
    /// # Errors
    /// Returns [`Forbidden`] if the policy denies the access.
    pub fn admit_further(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.check_further(access).inspect_err(|forbidden| self.refused(forbidden))
    }
}

/// A cached approval from a [`Gate`], valid until the gate's generation changes.
///
/// It reduces a check that is repeated for every message to a single comparison.
#[derive(Debug, Default)]
pub struct Permit(AtomicU64);

impl Permit {
    /// Runs `ask` unless it has already succeeded in the gate's current generation.
    ///
    /// # Errors
    /// Returns the error from `ask`. Denials are not cached.
    pub fn check<E>(&self, gate: &dyn Gate, ask: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        // Read the generation first, so that a concurrent policy change invalidates the result.
        let generation = gate.generation();
        if generation >= UNCOUNTED || self.0.load(Ordering::Relaxed) != generation {
            ask()?;
            self.0.store(generation, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// A gate that allows everything, for meshes without a policy.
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
    /// Returns the error that denies this access.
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
    fn permit_is_cached_until_the_generation_changes() {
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
        assert_eq!(asked(Ok(())), (true, Ok(())), "denials are not cached");
        assert_eq!(asked(Err(())), (false, Ok(())));
        gate.0.store(8, Ordering::Relaxed);
        assert_eq!(asked(Err(())), (true, Err(())), "a new generation invalidates the permit");
        gate.0.store(UNCOUNTED + 8, Ordering::Relaxed);
        assert_eq!(
            (asked(Ok(())), asked(Ok(()))),
            ((true, Ok(())), (true, Ok(()))),
            "an uncounted gate is consulted every time"
        );
    }
}
