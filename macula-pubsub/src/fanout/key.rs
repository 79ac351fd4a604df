//! The identity of a tree.

use macula_proto::Realm;

use crate::Pattern;

/// Identifies a tree by the realm and the exact pattern that its members subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TreeKey {
    pub(crate) realm: Realm,
    pub(crate) pattern: Pattern,
}
