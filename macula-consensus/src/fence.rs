//! Fencing: lets a resource reject clients with stale tokens.
//!
//! A process can be paused indefinitely between checking that it holds a lock and using the protected
//! resource, and the lock may have moved on by the time it resumes. No lease can prevent this. The resource
//! itself must remember the largest token it has seen and reject smaller ones.

pub(crate) mod file;

use std::collections::BTreeMap;
use std::convert::Infallible;

use macula_proto::Name;

use crate::objects::FencingToken;

pub use file::{Damage, FENCES_MAX, FileFences, FileFencesError};

/// The largest tokens that a resource has seen for one name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seen {
    /// Largest token of an exclusive holder.
    pub exclusive: FencingToken,
    /// Largest token of any holder.
    pub any: FencingToken,
}

/// Storage for the largest tokens seen.
pub trait Fences {
    /// The storage's error type.
    type Error: std::error::Error;

    /// Returns the tokens stored for `name`.
    fn seen(&self, name: &Name) -> Seen;

    /// Stores the tokens for `name`. On return, they must be as durable as the resource itself.
    ///
    /// # Errors
    /// Fails if the tokens may not have been stored.
    fn keep(&mut self, name: &Name, seen: Seen) -> Result<(), Self::Error>;
}

/// The reason for rejecting a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FenceError<E> {
    /// The resource has already seen a newer token.
    #[error("`{name}`: token {given} is older than {seen}, which has already been seen")]
    Old {
        /// The name of the lock or election.
        name: Name,
        /// The rejected token.
        given: FencingToken,
        /// The largest token seen before.
        seen: FencingToken,
    },
    /// The token could not be stored, so access is denied.
    #[error(transparent)]
    Keep(#[from] E),
}

/// Checks fencing tokens on behalf of a resource, such as a file, a table or a device.
///
/// Check the token on every access, atomically with the access itself: under the same lock or in the same
/// transaction.
///
/// ```
/// use macula_consensus::{FencedStore, FencingToken, MemoryFences};
/// use macula_proto::Name;
///
/// let mut gate = FencedStore::new(MemoryFences::default());
/// let inventory: Name = "inventory".parse()?;
/// let (anna, bert): (FencingToken, FencingToken) = ("0.17".parse()?, "0.23".parse()?);
///
/// gate.admit(&inventory, anna)?;
/// // Anna's process is paused, her lease expires, and Bert is granted the lock.
/// gate.admit(&inventory, bert)?;
/// // Anna's process resumes.
/// let refused = gate.admit(&inventory, anna).unwrap_err();
/// let message = "`inventory`: token 0.17 is older than 0.23, which has already been seen";
/// assert_eq!(refused.to_string(), message);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct FencedStore<F> {
    fences: F,
}

impl<F: Fences> FencedStore<F> {
    /// Creates a checker backed by `fences`.
    pub const fn new(fences: F) -> Self {
        Self { fences }
    }

    /// Admits an exclusive holder or the leader of an election.
    ///
    /// # Errors
    /// [`FenceError::Old`] if a larger token has been seen.
    pub fn admit(&mut self, name: &Name, token: FencingToken) -> Result<(), FenceError<F::Error>> {
        self.check_and_record(name, token, true)
    }

    /// Admits a shared holder. Shared holders may arrive in any order, but are rejected once an exclusive
    /// holder with a larger token has been admitted.
    ///
    /// # Errors
    /// [`FenceError::Old`] if a larger exclusive token has been seen.
    pub fn admit_shared(&mut self, name: &Name, token: FencingToken) -> Result<(), FenceError<F::Error>> {
        self.check_and_record(name, token, false)
    }

    /// Returns the largest tokens seen for `name`.
    pub fn seen(&self, name: &Name) -> Seen {
        self.fences.seen(name)
    }

    fn check_and_record(
        &mut self,
        name: &Name,
        given: FencingToken,
        is_exclusive: bool,
    ) -> Result<(), FenceError<F::Error>> {
        let before = self.fences.seen(name);
        let seen = if is_exclusive { before.any } else { before.exclusive };
        if given < seen {
            return Err(FenceError::Old { name: name.clone(), given, seen });
        }
        let exclusive = if is_exclusive { given } else { before.exclusive };
        let after = Seen { exclusive, any: before.any.max(given) };
        if after != before {
            self.fences.keep(name, after)?;
        }
        Ok(())
    }
}

/// In-memory token storage, for resources that also lose their contents on restart.
#[derive(Clone, Debug, Default)]
pub struct MemoryFences {
    seen: BTreeMap<Name, Seen>,
}

impl Fences for MemoryFences {
    type Error = Infallible;

    fn seen(&self, name: &Name) -> Seen {
        self.seen.get(name).copied().unwrap_or_default()
    }

    fn keep(&mut self, name: &Name, seen: Seen) -> Result<(), Infallible> {
        self.seen.insert(name.clone(), seen);
        Ok(())
    }
}

#[cfg(test)]
#[path = "fence/fence_test.rs"]
mod tests;
