//! Former names of public items, kept so that existing programs still compile.

use std::sync::Arc;
use std::time::Duration;

use macula_dht::Directory;
use macula_proto::{Contact, Name, NodeId, Realm, Timestamp};
use macula_transport::Transport;

use crate::tree::{Body, ControlMessage, Effect, Gossip, Tree};
use crate::{
    LastValues, Message, Payload, PubSub, PublishError, PublishOptions, PublishTrace,
    STORED_PAYLOAD_BYTES_MAX, STORED_VALUE_BYTES_MAX, StoreFuture, StoredValue, StoredValueReader,
    StoredValues, TracedCopy, ValueVersion,
};

#[deprecated(since = "0.2.0", note = "renamed to `ControlMessage`")]
#[doc(hidden)]
pub use crate::tree::ControlMessage as Word;

#[deprecated(since = "0.2.0", note = "renamed to `Gossip`")]
#[doc(hidden)]
pub type Parcel<M> = Gossip<M>;

#[deprecated(since = "0.2.0", note = "renamed to `PublishTrace`")]
#[doc(hidden)]
pub type Followed = PublishTrace;

#[deprecated(since = "0.2.0", note = "renamed to `TracedCopy`")]
#[doc(hidden)]
pub type FollowedCopy = TracedCopy;

#[deprecated(since = "0.2.0", note = "renamed to `StoredValue`")]
#[doc(hidden)]
pub type KeptValue = StoredValue;

#[deprecated(since = "0.2.0", note = "renamed to `ValueVersion`")]
#[doc(hidden)]
pub type KeptMark = ValueVersion;

#[deprecated(since = "0.2.0", note = "renamed to `StoredValues`")]
#[doc(hidden)]
pub type KeptFound = StoredValues;

#[deprecated(since = "0.2.0", note = "renamed to `StoredValueReader`")]
#[doc(hidden)]
pub type KeptReader = StoredValueReader;

#[deprecated(since = "0.2.0", note = "renamed to `StoreFuture`")]
#[doc(hidden)]
pub type Keeping<'a, T> = StoreFuture<'a, T>;

#[deprecated(since = "0.2.0", note = "renamed to `STORED_PAYLOAD_BYTES_MAX`")]
#[doc(hidden)]
pub const KEPT_BYTES_MAX: usize = STORED_PAYLOAD_BYTES_MAX;

#[deprecated(since = "0.2.0", note = "renamed to `STORED_VALUE_BYTES_MAX`")]
#[doc(hidden)]
pub const KEPT_VALUE_BYTES_MAX: usize = STORED_VALUE_BYTES_MAX;

impl<T: Transport, D: Directory> PubSub<T, D> {
    #[deprecated(since = "0.2.0", note = "renamed to `set_retained_store`")]
    #[doc(hidden)]
    pub fn keep_in(&self, values: Arc<dyn LastValues>, reader: StoredValueReader) {
        self.set_retained_store(values, reader);
    }

    #[deprecated(since = "0.2.0", note = "renamed to `publish_traced`")]
    #[doc(hidden)]
    pub async fn publish_followed(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: Payload,
        options: PublishOptions,
        within: Duration,
    ) -> Result<PublishTrace, PublishError> {
        self.publish_traced(realm, topic, payload, options, within).await
    }
}

impl Message {
    #[deprecated(since = "0.2.0", note = "renamed to `is_covered_by`")]
    #[doc(hidden)]
    pub fn is_said_by(&self, value: &Self) -> bool {
        self.is_covered_by(value)
    }
}

impl<M: Body> Tree<M> {
    #[deprecated(since = "0.2.0", note = "renamed to `on_control`")]
    #[doc(hidden)]
    pub fn on_word(
        &mut self,
        now: Timestamp,
        from: &Contact,
        word: ControlMessage,
        out: &mut Vec<Effect<M>>,
    ) {
        self.on_control(now, from, word, out);
    }

    #[deprecated(since = "0.2.0", note = "renamed to `on_gossip`")]
    #[doc(hidden)]
    pub fn on_parcel(&mut self, now: Timestamp, from: NodeId, gossip: Gossip<M>, out: &mut Vec<Effect<M>>) {
        self.on_gossip(now, from, gossip, out);
    }
}
