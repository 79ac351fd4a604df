//! Topic Aliases in both directions (section 3.3.2.3.4).

use std::collections::BTreeMap;

use macula::Name;
use macula_gateway_core::lazy_box::LazyBox;
use macula_mqtt::codec::{Fault, Reason};

/// Topic Alias Maximum announced to MQTT 5 clients. Matches mosquitto's default.
pub(crate) const TOPIC_ALIAS_MAXIMUM: u16 = 10;

/// Maximum number of aliases that the gateway assigns, regardless of the client's Topic Alias Maximum.
const OUTBOUND_MAX: u16 = 64;

/// The Topic Aliases of one connection.
#[derive(Debug, Default)]
pub(super) struct Aliases {
    /// Aliases set by the client.
    inbound: LazyBox<BTreeMap<u16, Box<str>>>,
    /// Aliases that were sent to the client.
    outbound: LazyBox<BTreeMap<Name, u16>>,
    outbound_max: u16,
}

impl Aliases {
    pub(super) fn new(client_maximum: u16) -> Self {
        Self { outbound_max: client_maximum.min(OUTBOUND_MAX), ..Self::default() }
    }

    /// Returns the Topic Name of an incoming PUBLISH, and records any alias that it sets.
    pub(super) fn resolve<'a>(&'a mut self, topic: &'a str, alias: Option<u16>) -> Result<&'a str, Fault> {
        match alias {
            None => Ok(topic),
            Some(alias) if !(1..=TOPIC_ALIAS_MAXIMUM).contains(&alias) => {
                Err(Fault { reason: Reason::TopicAliasInvalid, why: "topic alias out of range" })
            }
            Some(alias) if topic.is_empty() => {
                self.inbound.get(&alias).map(|topic| &**topic).ok_or(Fault::protocol("unknown topic alias"))
            }
            Some(alias) => {
                self.inbound.insert(alias, topic.into());
                Ok(topic)
            }
        }
    }

    /// Returns the Topic Name and alias to send. The name is empty if the client knows the alias. Aliases go
    /// to the first topics sent.
    pub(super) fn shorten<'a>(&self, name: &Name, topic: &'a [u8]) -> (&'a [u8], Option<u16>) {
        if self.outbound_max == 0 {
            return (topic, None);
        }
        match self.outbound.get(name) {
            Some(alias) => (&[], Some(*alias)),
            None => (topic, Some(self.outbound.len() as u16 + 1).filter(|alias| *alias <= self.outbound_max)),
        }
    }

    /// Records that `alias` was sent with its topic.
    pub(super) fn record_sent(&mut self, name: &Name, alias: u16) {
        self.outbound.entry(name.clone()).or_insert(alias);
    }
}
