//! The part of a pattern that the policy allows a subscription.

use std::fmt;
use std::sync::Arc;

use macula_proto::{Access, Action, Gate, Name, NodeId, Realm};

use crate::Pattern;

/// How much of a pattern the gate has to allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    Whole,
    /// At least one topic. The others are filtered out.
    Part,
}

/// The gate's decisions about the individual topics of this node's subscription.
pub(crate) struct TopicCheck {
    pub(crate) gate: Arc<dyn Gate>,
    pub(crate) me: NodeId,
}

impl TopicCheck {
    /// Returns whether a subscription to `pattern` may receive `topic`, or any topic if that is `None`.
    pub(crate) fn allows(&self, realm: &Realm, pattern: &Pattern, topic: Option<&Name>) -> bool {
        let action = Action::Subscribe(pattern.as_str());
        self.gate.allows_part(Access { peer: self.me, realm, action }, topic)
    }
}

impl fmt::Debug for TopicCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicCheck").finish_non_exhaustive()
    }
}
