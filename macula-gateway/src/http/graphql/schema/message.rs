//! Messages, pages of retained values, and subscription events.

use std::collections::BTreeMap;

use juniper::graphql_object;
use macula::Name;
use macula::pubsub::Payload;
use macula::pubsub::spelling::{Spelling, canonical};
use macula_http::Failure;

use super::content::Content;
use crate::http::graphql::context::{Caller, Context};
use crate::http::graphql::scalars::{Long, Scalar, int};
use crate::http::request::pattern;
use crate::http::topics::find_retained;

/// Total payload size at which a page of retained values ends.
const PAGE_BYTES: usize = 1024 * 1024;

pub(super) struct Message {
    topic: String,
    content: Content,
    is_retained: bool,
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
        Self { topic: spelling.apply(topic.as_str()).into_owned(), content, is_retained }
    }

    pub(super) fn of_durable(message: &macula::Message, spelling: Spelling) -> Self {
        let content = Content::of_message(&message.payload, &message.content_type, &message.headers);
        Self { topic: spelling.apply(message.topic.as_str()).into_owned(), content, is_retained: false }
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
        let found = find_retained(&caller.hub, &caller.client, &pattern(wanted)?).await?;
        let loaded = found.values.into_iter().map(|value| (value.topic, Some(value.payload)));
        let deferred = found.deferred.into_iter().map(|topic| (topic, None));
        let mut entries: BTreeMap<Name, Option<Payload>> = loaded.chain(deferred).collect();
        if let Some(after) = after.map(canonical) {
            entries.retain(|topic, _| topic.as_str() > &*after);
        }

        let spelling = node.operator().spelling_for(wanted);
        let mut page = Self { messages: Vec::new(), next: None, is_complete: found.failed == 0 };
        let mut bytes = 0;
        while let Some((topic, mut payload)) = entries.pop_first() {
            if payload.is_none() {
                let mut large = node.retained(node.realm(), topic.as_str()).await?;
                page.is_complete &= large.failed == 0;
                payload = large.values.pop().map(|value| value.payload);
            }
            let Some(payload) = payload else { continue };
            bytes += payload.bytes.len();
            page.messages.push(Message::new(&topic, &payload, spelling, true));
            if page.messages.len() == first || bytes >= PAGE_BYTES {
                page.next = (!entries.is_empty()).then(|| topic.to_string());
                break;
            }
        }
        Ok(page)
    }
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
