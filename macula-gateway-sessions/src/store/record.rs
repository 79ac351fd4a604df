//! Stored form of a session, without its messages. It is JSON so that later versions can add fields.

use std::time::Duration;

use data_encoding::BASE64;
use macula::Name;
use macula::pubsub::durable::LossJournal;
use macula::pubsub::{Pattern, Payload, Turn};
use macula_gateway_clients::publish::{Outgoing, Will};
use macula_gateway_clients::users::Credential;
use macula_mqtt::QoS;
use serde::{Deserialize, Serialize};

use crate::delivery::{SendRetained, SessionName, Subscription};
use crate::exchanges::Ends;
use crate::protocol::{Claim, Epoch, LostMessages, Revision, Revisions, Shortfall};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSession {
    pub user: String,
    pub id: String,
    /// Zero if the session ends with its connection and is only stored for its will.
    pub(crate) expires_after_secs: u64,
    /// Time of the client's last connection, in Unix milliseconds. Of two sessions with the same name, the
    /// later one wins.
    #[serde(default)]
    pub stamp: u64,
    /// See [`Epoch::fraction`].
    #[serde(default)]
    pub(crate) fraction: u64,
    /// The stamp of the last connection, if the sender took the session over without its client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) inherited_from: Option<u64>,
    /// See [`Claim::revision`].
    #[serde(default)]
    pub(crate) revision: u64,
    /// The id in [`Claim::home`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) home: Option<String>,
    /// The epoch of the clean start with which the session began, if the sender knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean_start: Option<Epoch>,
    /// Whether this gateway has owned the session since it began.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) is_original: bool,
    /// The subscriptions that this copy has seen. `None` if it is not persistent, and from [older releases](crate::legacy).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revisions: Option<Revisions>,
    /// Whether this is a replica of a session that another gateway owns or owned.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) is_copy: bool,
    /// Whether earlier updates from the session's owner may have been lost. Only sent between gateways, never
    /// stored.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_first: bool,
    /// Whether further subscriptions follow in separate notes. Only sent between gateways, never stored.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) has_more_subscriptions: bool,
    /// Whether messages are queued for the client.
    #[serde(default)]
    pub(crate) has_messages: bool,
    /// Number of messages that the session's owners have dropped.
    #[serde(default)]
    pub(crate) dropped: u64,
    /// The part of `dropped` that is in [`lost`](Self::lost), unless it is zero.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tracked: Option<u64>,
    /// Time of the disconnection in Unix milliseconds, or `None` while the client is connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) away_since: Option<u64>,
    /// The highest number among the queued deliveries that may have been sent, or 0 if there is none. `None` while
    /// the client is connected, and for a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sent_up_to: Option<u64>,
    /// Stored in a separate table on disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<SavedSubscription>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub will: Option<SavedWill>,
    /// Counts how often the client's packet identifiers were released.
    #[serde(default)]
    pub exchanges: Ends,
    /// The credential that the client last authenticated with. Not sent to other gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) credential: Option<Credential>,
    /// The ids of the gateways whose spills this one has yet to fetch. Not sent to other gateways.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) fetching_from: Vec<String>,
    /// Whether the session has come from a replaced board, and has yet to get the messages that this one has accepted before. Not sent
    /// to other gateways.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) is_importing: bool,
    /// Not sent to other gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shortfall: Option<Box<Shortfall>>,
    /// Stored, and sent in snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lost: Option<Box<LostMessages>>,
    /// Not sent to other gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) loss_journal: Option<Box<LossJournal>>,
    /// Whether the owner's [`lost`](Self::lost) messages have changed in a way that no other note describes. Never stored.
    #[serde(default, skip_serializing_if = "is_false")]
    pub(crate) has_recounted: bool,
}

/// Stored form of a subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSubscription {
    pattern: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    #[serde(rename = "quality")]
    qos: u8,
    #[serde(rename = "raises_quality", default, skip_serializing_if = "is_false")]
    raises_qos: bool,
    #[serde(default, skip_serializing_if = "is_false")]
    no_local: bool,
    #[serde(default, skip_serializing_if = "is_false")]
    keeps_retain_flag: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    identifier: Option<u32>,
    /// See [`SendRetained::Unfinished`].
    #[serde(default, skip_serializing_if = "is_false")]
    is_unfinished: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<Revision>,
}

/// Stored form of a client's will.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedWill {
    pub(crate) topic: String,
    /// Base64-encoded payload.
    payload: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    content_type: String,
    /// Header names with Base64-encoded values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    headers: Vec<(String, String)>,
    #[serde(rename = "quality")]
    qos: u8,
    pub(crate) retain: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lifetime_secs: Option<u64>,
    pub(crate) delay_secs: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_false(flag: &bool) -> bool {
    !*flag
}

impl SavedSession {
    pub fn name(&self) -> SessionName {
        SessionName { user: self.user.as_str().into(), id: self.id.as_str().into() }
    }

    pub const fn epoch(&self) -> Epoch {
        Epoch { stamp: self.stamp, fraction: self.fraction }
    }

    pub fn claim(&self) -> Claim {
        let Self { inherited_from, clean_start, is_original, revision, .. } = *self;
        let home = self.home.as_deref().and_then(|id| id.parse().ok());
        Claim { epoch: self.epoch(), inherited_from, home, revision, clean_start, is_original }
    }

    /// Returns whether a clean start has ended this session.
    pub(crate) fn precedes(&self, clean_start: Option<Epoch>) -> bool {
        clean_start > Some(self.epoch())
    }

    /// Returns whether the client last connected to the gateway that has made this record, as far as that knows.
    pub(crate) fn is_first_hand(&self) -> bool {
        !self.is_copy && self.claim().is_first_hand()
    }

    /// Returns the session's subscriptions, skipping invalid ones, which a later version may have written.
    pub fn subscriptions(&self) -> impl Iterator<Item = Subscription> {
        self.subscriptions.iter().filter_map(SavedSubscription::read)
    }

    /// Returns the part of [`dropped`](Self::dropped) that is only a number.
    pub(crate) fn untracked(&self) -> u64 {
        self.dropped.saturating_sub(self.tracked.unwrap_or(0))
    }
}

impl From<&Subscription> for SavedSubscription {
    fn from(subscription: &Subscription) -> Self {
        Self {
            pattern: subscription.pattern.to_string(),
            group: subscription.group.as_deref().map(str::to_owned),
            qos: subscription.qos.number(),
            raises_qos: subscription.raises_qos,
            no_local: subscription.no_local,
            keeps_retain_flag: subscription.keeps_retain_flag,
            identifier: subscription.identifier,
            is_unfinished: subscription.is_unfinished(),
            revision: None,
        }
    }
}

impl SavedSubscription {
    /// Returns the pattern and group, which identify the subscription within its session.
    pub(super) fn place(&self) -> (&str, Option<&str>) {
        (&self.pattern, self.group.as_deref())
    }

    /// Parses the subscription. Returns `None` if it is invalid.
    pub fn read(&self) -> Option<Subscription> {
        Some(Subscription {
            pattern: self.pattern.parse::<Pattern>().ok()?,
            group: self.group.as_deref().map(Into::into),
            qos: QoS::of_number(self.qos)?,
            raises_qos: self.raises_qos,
            no_local: self.no_local,
            retained: if self.is_unfinished { SendRetained::Unfinished } else { SendRetained::Never },
            keeps_retain_flag: self.keeps_retain_flag,
            identifier: self.identifier,
        })
    }
}

impl SavedWill {
    pub fn of(will: &Will) -> Self {
        let Outgoing { topic, payload, retain, lifetime, qos, .. } = &will.message;
        let headers = payload.headers.iter();
        Self {
            topic: topic.to_string(),
            payload: BASE64.encode(&payload.bytes),
            content_type: payload.content_type.to_string(),
            headers: headers.map(|(name, value)| (name.to_owned(), BASE64.encode(value))).collect(),
            qos: qos.number(),
            retain: *retain,
            lifetime_secs: lifetime.map(|lifetime| lifetime.as_secs().max(1)),
            delay_secs: will.delay.as_secs(),
        }
    }

    /// Removes the message id, which differs for each connection.
    pub(crate) fn without_id(mut self) -> Self {
        self.headers.retain(|(name, _)| name != macula::pubsub::MESSAGE_ID);
        self
    }

    /// Parses the will. Returns `None` if it is invalid.
    pub fn read(&self) -> Option<Will> {
        let decode = |text: &str| BASE64.decode(text.as_bytes()).ok();
        let mut payload = Payload::new(decode(&self.payload)?).content_type(&self.content_type);
        for (name, value) in &self.headers {
            payload = payload.header(name, decode(value)?);
        }
        let message = Outgoing {
            topic: self.topic.parse::<Name>().ok()?,
            payload,
            retain: self.retain,
            lifetime: self.lifetime_secs.map(Duration::from_secs),
            qos: QoS::of_number(self.qos)?,
            session: None,
            turn: Turn::default(),
        };
        Some(Will { message, delay: Duration::from_secs(self.delay_secs), is_inherited: true })
    }
}
