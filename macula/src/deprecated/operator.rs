//! The methods of [`Operator`] that have moved to [`Proxy`](crate::pubsub::proxy::Proxy).

use std::time::Duration;

use crate::pubsub::durable::DurableSubscription;
use crate::pubsub::{Group, Pattern, Publish};
use crate::{Answer, NodeId, Operator};

impl Operator<'_> {
    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn set_gateway_patterns(self, patterns: Vec<Pattern>) -> Answer<()> {
        self.proxy().set_patterns(patterns)
    }

    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn set_gateway_groups(self, groups: Vec<(Group, Pattern)>) -> Answer<()> {
        self.proxy().set_groups(groups)
    }

    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn set_gateway_restored(self) {
        self.proxy().set_restored();
    }

    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn gateway_subscription(self) -> Option<DurableSubscription> {
        self.proxy().subscription()
    }

    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn publish_to_group(
        self,
        message: Publish,
        group: Group,
        is_last_value: bool,
        within: Duration,
    ) -> Answer<bool> {
        self.proxy().publish_to_group(message.retained(is_last_value), group, within)
    }

    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn outbox_marks(self, successor: NodeId) -> Answer<Vec<u8>> {
        self.proxy().outbox_marks(successor)
    }

    #[deprecated(since = "0.2.0", note = "moved to `proxy`")]
    #[doc(hidden)]
    pub fn follow_outbox_marks(self, marks: &[u8]) {
        self.proxy().follow_outbox_marks(marks);
    }
}
