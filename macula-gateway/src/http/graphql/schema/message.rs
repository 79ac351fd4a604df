//! Messages, pages of retained values, and subscription events.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use juniper::graphql_object;
use macula::Name;
use macula::authorization::Right;
use macula::pubsub::spelling::{Spelling, canonical};
use macula::pubsub::{Pattern, Payload};
use macula_gateway_core::hub::Hub;
use macula_http::Failure;
use macula_http::times::MessageTime;
use macula_proto::sort::CollectTree as _;

use super::content::Content;
use crate::http::graphql::context::{Caller, Context};
use crate::http::graphql::listings::{ListedTopic, Listing, RetainedListings};
use crate::http::graphql::scalars::{Long, Scalar, int};
use crate::http::request::pattern;
use crate::http::topics::find_retained;

/// Total payload size at which a page of retained values ends.
const PAGE_BYTES: usize = 1024 * 1024;

/// Maximum number of topics that a page looks up concurrently.
const LOOKUPS_MAX: usize = 32;

/// The results of lookups by topic. `None` means that the value is gone.
type Payloads = BTreeMap<Name, Option<Payload>>;

pub(super) struct Message {
    topic: String,
    content: Content,
    is_retained: bool,
    time: MessageTime,
}

pub(super) struct RetainedPage {
    messages: Vec<Message>,
    next: Option<String>,
    is_complete: bool,
}

pub(super) struct Delivery {
    pub(super) message: Message,
    pub(super) lost: u64,
}

pub(super) struct DurableDelivery {
    pub(super) message: Option<Message>,
    pub(super) sequence: Option<u64>,
    pub(super) lost: u64,
}

impl Message {
    pub(super) fn new(topic: &Name, payload: &Payload, spelling: Spelling, is_retained: bool) -> Self {
        let content = Content::of_message(&payload.bytes, &payload.content_type, &payload.headers);
        Self {
            topic: spelling.apply(topic.as_str()).into_owned(),
            content,
            is_retained,
            time: MessageTime::default(),
        }
    }

    pub(super) fn of_durable(message: &macula::Message, spelling: Spelling) -> Self {
        let content = Content::of_message(&message.payload, &message.content_type, &message.headers);
        Self {
            topic: spelling.apply(message.topic.as_str()).into_owned(),
            content,
            is_retained: false,
            time: message.time.into(),
        }
    }
}

impl RetainedPage {
    /// Reads up to `first` values whose topics match `wanted` and sort after `after`.
    pub(super) async fn read(
        caller: &Caller,
        wanted: &str,
        first: usize,
        after: Option<&str>,
    ) -> Result<Self, Failure> {
        let node = &caller.hub.node;
        let pattern = pattern(wanted)?;
        caller.client.may(Right::Subscribe, pattern.as_str())?;
        let after = after.map(canonical);
        let listings = caller.hub.service::<RetainedListings>();
        let (mut listing, mut loaded) =
            match after.as_deref().and_then(|after| listings.take(pattern.as_str(), after)) {
                Some(listing) => (listing, Payloads::new()),
                None => list(&caller.hub, &pattern, after.as_deref().unwrap_or_default()).await?,
            };

        let spelling = node.operator().spelling_for(wanted);
        let mut page = Self { messages: Vec::new(), next: None, is_complete: listing.is_complete };
        let mut bytes = 0;
        while let Some(ListedTopic { topic, .. }) = listing.entries.front() {
            let topic = topic.clone();
            if !loaded.contains_key(&topic) {
                page.is_complete &=
                    load(&caller.hub, &listing, first - page.messages.len(), &mut loaded).await?;
            }
            listing.entries.pop_front();
            let Some(payload) = loaded.remove(&topic).flatten() else { continue };
            bytes += payload.bytes.len();
            page.messages.push(Message::new(&topic, &payload, spelling, true));
            if page.messages.len() == first || bytes >= PAGE_BYTES {
                page.next = (!listing.entries.is_empty()).then(|| topic.to_string());
                break;
            }
        }
        if let Some(next) = &page.next {
            listings.insert(pattern.as_str(), next, listing);
        }
        Ok(page)
    }
}

/// Looks up all values of `pattern`. Returns the topics that sort after `after`, and the payloads that were loaded.
async fn list(hub: &Hub, pattern: &Pattern, after: &str) -> Result<(Listing, Payloads), Failure> {
    let found = find_retained(hub, pattern).await?;
    let small = found.values.iter().map(|value| (&value.topic, value.payload.bytes.len()));
    let large = found.deferred.iter().map(|topic| (topic, PAGE_BYTES));
    let later = small.chain(large).filter(|(topic, _)| topic.as_str() > after);
    let mut entries: Vec<_> =
        later.map(|(topic, bytes)| ListedTopic { topic: topic.clone(), bytes }).collect();
    macula_proto::sort::by(&mut entries, |one, other| one.topic.cmp(&other.topic));
    let loaded = found.values.into_iter().map(|value| (value.topic, Some(value.payload))).collect_tree();
    Ok((Listing { entries: entries.into(), is_complete: found.failed == 0 }, loaded))
}

/// Loads the current values of up to `count` topics at the front of `listing`. Returns whether no lookup failed.
async fn load(hub: &Hub, listing: &Listing, count: usize, loaded: &mut Payloads) -> Result<bool, Failure> {
    let mut lookups = Vec::new();
    let mut bytes = 0;
    for entry in listing.entries.iter().take(count.min(LOOKUPS_MAX)) {
        lookups.push(hub.node.retained(hub.node.realm(), hub.namespace.key(&entry.topic).as_str()));
        bytes += entry.bytes;
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    let mut is_complete = true;
    for (entry, mut found) in listing.entries.iter().zip(try_join_all(lookups).await?) {
        is_complete &= found.failed == 0;
        loaded.insert(entry.topic.clone(), found.values.pop().map(|value| value.payload));
    }
    Ok(is_complete)
}

/// A published message or a retained value.
#[graphql_object(context = Context, scalar = Scalar)]
impl Message {
    fn topic(&self, context: &Context) -> &str {
        context.budget.text(&self.topic)
    }

    fn content(&self) -> &Content {
        &self.content
    }

    /// Time of publication in Unix milliseconds. Only set for `durableMessages`.
    fn published_ms(&self) -> Option<Long> {
        self.time.published_ms.map(Long::from)
    }

    /// Whether that time comes from a clock that could not be verified.
    fn time_uncertain(&self) -> bool {
        self.time.time_uncertain
    }

    /// Whether this is a stored value, as opposed to a message that has just been published.
    fn retained(&self) -> bool {
        self.is_retained
    }
}

/// A page of retained values.
#[graphql_object(context = Context, scalar = Scalar)]
impl RetainedPage {
    /// The values, sorted by topic.
    fn messages(&self, context: &Context) -> &[Message] {
        context.budget.list("messages", &self.messages)
    }

    /// The `after` argument for the next page, or null on the last page.
    fn next(&self, context: &Context) -> Option<&str> {
        self.next.as_deref().map(|next| context.budget.text(next))
    }

    /// False if values may be missing because some replicas are unreachable.
    fn complete(&self) -> bool {
        self.is_complete
    }
}

/// An event of the subscription `messages`.
#[graphql_object(context = Context, scalar = Scalar)]
impl Delivery {
    fn message(&self) -> &Message {
        &self.message
    }

    /// Number of messages that were dropped since the previous event, because the client read too slowly.
    fn lost(&self) -> i32 {
        int(self.lost)
    }
}

/// An event of the subscription `durableMessages`.
#[graphql_object(context = Context, scalar = Scalar)]
impl DurableDelivery {
    /// The message, or null if the event only reports lost messages.
    fn message(&self) -> Option<&Message> {
        self.message.as_ref()
    }

    /// The message's position, for `acknowledge` and `after`. It stays the same on redelivery.
    fn sequence(&self) -> Option<Long> {
        self.sequence.map(Long::from)
    }

    /// Number of messages before this one that were dropped, or that the user may no longer read.
    fn lost(&self) -> i32 {
        int(self.lost)
    }
}
