//! The interface through which shared state learns the rules of its node's scope.

use bytes::Bytes;
use macula_proto::{Name, Realm, UnixMillis};

/// The rules by which sealed values pass between a scope and its mesh. The methods must not block, and are given only
/// values that this node has verified or written.
pub trait ScopeBoundary: Send + Sync + 'static {
    /// Returns the realm of the mesh.
    fn realm(&self) -> &Realm;

    /// Returns the [private](crate::StatePeers::is_private) realm in which the scope's nodes store its values.
    fn store_realm(&self) -> &Realm;

    /// Returns patterns for all names that may cross the boundary, and for those that the scope shares with the mesh.
    fn patterns(&self) -> Vec<String>;

    /// Returns whether the scope has no other member, not even an absent one.
    fn is_alone(&self) -> bool {
        false
    }

    /// Returns whether the mesh gets the scope's value or tombstone.
    fn may_leave(&self, name: &Name, is_tombstone: bool) -> bool;

    /// Returns whether a value that [may not leave](Self::may_leave) otherwise has come from the mesh, which gets it back after
    /// a loss. The node through which it has entered the scope may be gone.
    fn may_return(&self, _name: &Name, _value: &Bytes) -> bool {
        false
    }

    /// Returns whether the scope accepts the mesh's value or tombstone.
    fn may_enter(&self, name: &Name, value: &Bytes, is_tombstone: bool) -> bool;

    /// Returns whether the scope accepts a value that [may not enter](Self::may_enter) otherwise, if it has none of its own.
    fn may_fill(&self, _name: &Name, _value: &Bytes) -> bool {
        false
    }

    /// Returns whether a value was written by a node of the scope that has since been retired.
    fn is_orphan(&self, name: &Name, value: &Bytes) -> bool;

    /// Returns a value as signed by this node at the time `at`, with its expiry moved by `shift_ms`.
    fn reissue(&self, name: &Name, value: &Bytes, at: UnixMillis, shift_ms: i64) -> Option<Bytes>;

    /// Returns the name that a value has in the scope, if this node has written it outside the scope's names.
    fn moved_name(&self, _name: &Name, _value: &Bytes) -> Option<Name> {
        None
    }

    /// Returns whether the mesh should get the originals of the values that have [moved](Self::moved_name).
    fn offers_originals(&self) -> bool {
        true
    }

    /// Records for later runs whether this node's value has yet to be compared with that of the replicas.
    fn set_uncompared(&self, _name: &Name, _is_uncompared: bool) {}

    /// Returns the names for which [`set_uncompared`](Self::set_uncompared) has last recorded `true`.
    fn uncompared(&self) -> Vec<Name> {
        Vec::new()
    }
}
