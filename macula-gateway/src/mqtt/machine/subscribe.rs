//! Handling of SUBSCRIBE and UNSUBSCRIBE packets (sections 3.8 and 3.10).

use std::sync::Arc;

use macula::Name;
use macula::pubsub::Pattern;
use macula_gateway_core::delivery::{SendRetained, Subscription};
use macula_mqtt::QoS;
use macula_mqtt::codec::{Fault, Reason, RetainHandling, Subscribe, SubscriptionRequest, Version};
use macula_mqtt::topics::{self, TopicError};

use super::Machine;

/// The subscriptions of one SUBSCRIBE, in packet order.
#[derive(Debug)]
pub(crate) struct Subscriptions {
    pub(crate) packet_id: u16,
    pub(crate) wanted: Vec<Result<SubscribeTarget, Reason>>,
}

/// A validated subscription request.
#[derive(Debug)]
pub(crate) enum SubscribeTarget {
    Topics {
        wanted: Subscription,
        granted: QoS,
    },
    /// `$serve/…`: the client serves this procedure.
    Calls {
        procedure: Name,
        granted: QoS,
    },
}

/// A validated request to remove a subscription.
#[derive(Debug)]
pub(crate) enum Unsubscription {
    Topics { pattern: Pattern, group: Option<Arc<str>> },
    Calls(Name),
}

const SERVE: &str = "$serve/";

impl Machine {
    pub(super) fn subscribe(&self, subscribe: &Subscribe<'_>) -> Result<Subscriptions, Fault> {
        let wanted =
            subscribe.filters.iter().map(|request| match self.subscription(request, subscribe.identifier) {
                Ok(subscription) => Ok(Ok(subscription)),
                Err(TopicError::Malformed(fault)) => Err(fault),
                Err(TopicError::TooLong) => Ok(Err(Reason::FilterInvalid)),
                Err(TopicError::Reserved) => Ok(Err(Reason::ImplementationSpecific)),
            });
        Ok(Subscriptions { packet_id: subscribe.packet_id, wanted: wanted.collect::<Result<_, _>>()? })
    }

    fn subscription(
        &self,
        request: &SubscriptionRequest<'_>,
        identifier: Option<u32>,
    ) -> Result<SubscribeTarget, TopicError> {
        if let Some(procedure) = request.filter.strip_prefix(SERVE) {
            // Serving calls needs the Response Topic of MQTT 5.
            return match self.version {
                Version::V5 => {
                    Ok(SubscribeTarget::Calls { procedure: topics::name(procedure)?, granted: request.qos })
                }
                _ => Err(TopicError::Reserved),
            };
        }
        let topics::Filter { pattern, group } = topics::filter(request.filter)?;
        if group.is_some() && request.no_local {
            return Err(TopicError::Malformed(Fault::protocol(
                "No Local is not allowed on a shared subscription",
            )));
        }
        let retained = match request.retained {
            _ if group.is_some() => SendRetained::Never,
            RetainHandling::Always => SendRetained::Always,
            RetainHandling::IfNew => SendRetained::IfNew,
            RetainHandling::Never => SendRetained::Never,
        };
        let wanted = Subscription {
            pattern,
            group: group.map(Into::into),
            qos: request.qos,
            raises_qos: false,
            no_local: request.no_local || self.is_bridge,
            retained,
            keeps_retain_flag: request.retain_as_published || self.is_bridge,
            identifier,
        };
        Ok(SubscribeTarget::Topics { wanted, granted: request.qos })
    }

    /// Parses a filter of an UNSUBSCRIBE. The inner error is the Reason Code for a filter that no
    /// subscription can have.
    pub(super) fn unsubscribe(&self, filter: &str) -> Result<Result<Unsubscription, Reason>, Fault> {
        let unsubscription = match filter.strip_prefix(SERVE) {
            Some(procedure) => topics::name(procedure).map(Unsubscription::Calls),
            None => topics::filter(filter).map(|topics::Filter { pattern, group }| Unsubscription::Topics {
                pattern,
                group: group.map(Into::into),
            }),
        };
        match unsubscription {
            Err(TopicError::Malformed(fault)) => Err(fault),
            other => Ok(other.map_err(|_| Reason::NoSubscriptionExisted)),
        }
    }
}
