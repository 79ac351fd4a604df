//! A call that a provider has accepted.

use super::responses::{Event, ResponseSource};
use super::tracker::AttemptTracker;
use crate::PartSender;

/// A call that a provider has accepted.
pub(crate) struct Opened {
    pub(crate) responses: Box<dyn ResponseSource>,
    /// The provider's first event. For a unary call, this is the reply.
    pub(crate) first: Event,
    pub(crate) tracker: AttemptTracker,
    pub(crate) parts: Option<PartSender>,
}
