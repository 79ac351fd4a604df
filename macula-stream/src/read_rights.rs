//! Applies the policy to the messages that a subscriber reads from its backlog.

use macula_proto::{Forbidden, Name, Realm};
use macula_pubsub::Pattern;

use crate::access::Scope;
use crate::context::DeliveryContext;
use crate::store::{Destination, ReaderId};

/// The topics that a reader's subscriber may read, cached until the policy or a subscription changes.
#[derive(Default)]
pub(crate) struct ReadRights {
    generations: Option<(u64, u64)>,
    /// The reason why the subscription is parked, if it is.
    forbidden: Option<Forbidden>,
    /// `None` if every topic is allowed.
    restriction: Option<Restriction>,
}

struct Restriction {
    destination: Destination,
    realm: Realm,
    /// The current and former patterns that are allowed as a whole.
    allowed: Vec<Pattern>,
}

impl ReadRights {
    /// Evaluates the policy again if that is necessary. Fails if it forbids the whole subscription.
    pub(crate) fn refresh(&mut self, context: &DeliveryContext, reader: ReaderId) -> Result<(), Forbidden> {
        let generations = Some((context.gate.generation(), context.matcher.rebuilds()));
        if std::mem::replace(&mut self.generations, generations) != generations || !context.gate.is_counting()
        {
            let destination = context.store.ledger().reader(reader).map(|reader| reader.destination.clone());
            // A proxy's sessions and the members of a group are checked when they get a message.
            let destination = destination.filter(|it| !(it.is_local() && it.definition.is_proxy()));
            self.forbidden =
                destination.as_ref().and_then(|it| context.authorizer.check_subscription(it).err());
            self.restriction = destination.and_then(|destination| Restriction::of(context, destination));
        }
        self.forbidden.clone().map_or(Ok(()), Err)
    }

    pub(crate) const fn is_restricted(&self) -> bool {
        self.restriction.is_some()
    }

    /// Returns whether a stored message on `topic` may be read.
    pub(crate) fn allows(&self, context: &DeliveryContext, topic: &Name) -> bool {
        self.restriction.as_ref().is_none_or(|Restriction { destination, realm, allowed }| {
            context.authorizer.subscriber(destination, realm).may_read(topic.as_str(), Scope::All).is_ok()
                || allowed.iter().any(|pattern| pattern.matches(topic))
        })
    }
}

impl Restriction {
    fn of(context: &DeliveryContext, destination: Destination) -> Option<Self> {
        let realm = Realm::from_wire(&destination.realm).unwrap_or_default();
        let subscriber = context.authorizer.subscriber(&destination, &realm);
        let is_allowed = |pattern: &str| subscriber.may_read(pattern, Scope::All).is_ok();
        if is_allowed("#") {
            return None;
        }
        let patterns = destination.definition.patterns.iter().chain(&destination.former_patterns);
        let allowed = patterns.filter(|it| is_allowed(it)).filter_map(|it| it.parse().ok()).collect();
        Some(Self { destination, realm, allowed })
    }
}
