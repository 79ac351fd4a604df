//! Connects durable delivery to the configuration and to publishing.

use std::sync::Arc;
use std::time::Duration;

use macula_config::WhenFull;
use macula_discovery::PeersFile;
use macula_proto::{Name, PublicationTime, Realm, SystemClock};
use macula_pubsub::{Payload, PubSub, RetainError, SendContext};
use macula_stream::{Durable, DurableConfig, Exemption, GroupMessage, Limits, Outgoing, Recorded, Storage};
use macula_transport::AnyTransport;
use macula_trust::MeshFiles;
use tokio_util::sync::CancellationToken;

use super::first_seeds;
use crate::Error;
use crate::config::{Config, KEYS};
use crate::data_dir::DataDir;
use crate::layers::AnyDirectory;
use crate::node::clock::ConfiguredClock;

/// How long one attempt to deliver a stored message waits for the members of its queue group.
const REDELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Stores published messages for durable subscriptions. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    pub(crate) pubsub: PubSub<AnyTransport, AnyDirectory>,
    pub(crate) durable: Durable<AnyTransport>,
}

/// The way in which a message is published.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mode {
    pub(crate) is_retained: bool,
    pub(crate) is_acknowledged: bool,
    /// Whether the publisher goes ahead even if the subscriptions of the mesh are still unknown.
    pub(crate) skips_join: bool,
    /// See [`Publish::local_first`](crate::Publish::local_first).
    pub(crate) is_local_first: bool,
    /// See [`Publish::time`](crate::Publish::time).
    pub(crate) time: Option<PublicationTime>,
}

pub(crate) fn config(config: &Config, data: Option<&DataDir>) -> DurableConfig {
    let mut durable = DurableConfig::default();
    durable.realms = config.node.realms.iter().cloned().collect();
    durable.storage = data.map_or(Storage::Memory, |data| Storage::Directory(data.durable_dir()));
    durable.limits = limits(config);
    durable.wall_clock = Some(Arc::new(ConfiguredClock(SystemClock::default(), config.durable.clock)));
    let saved_seeds = data.and_then(|data| first_seeds::load(&PeersFile::new(data.peers_file())));
    let has_seeds =
        saved_seeds.is_some() || config.bootstrap.ticket.is_some() || !config.bootstrap.seeds.is_empty();
    durable.has_seeds = has_seeds && !config.node.isolated;
    durable.node_name.clone_from(&config.node.name);
    // The authority's key and a chosen name together identify a server that was rebuilt.
    let holds_key = data.is_some_and(|data| MeshFiles::of(data.path()).key_version().is_some());
    durable.succeeds_namesakes = holds_key && is_chosen_name(&config.node.name);
    durable
}

/// Returns whether a node's name differs from the default, which many nodes may share.
pub(crate) fn is_chosen_name(name: &str) -> bool {
    KEYS.iter().any(|key| key.name == "node.name" && key.default != Some(name))
}

pub(crate) fn limits(config: &Config) -> Limits {
    let mut limits = Limits::default();
    limits.bytes_max = config.durable.bytes_max;
    limits.backlog_bytes_max = config.durable.backlog_bytes_max;
    limits.expiry = config.durable.expiry;
    limits.sites_may_refuse = config.fleet.sites_may_refuse;
    match config.durable.when_full {
        WhenFull::DropOldest => limits.when_full = macula_stream::WhenFull::DropOldest,
        WhenFull::Refuse => limits.when_full_for_gateways = macula_stream::WhenFull::Refuse,
        _ => {}
    }
    limits
}

impl Recorder {
    /// Runs durable delivery, including the retries for queue groups, until `stop` is cancelled.
    pub(crate) async fn run(&self, stop: CancellationToken) {
        let pubsub = self.pubsub.clone();
        let deliver = move |message: GroupMessage| {
            let pubsub = pubsub.clone();
            async move {
                let GroupMessage { group, realm, topic, payload, is_retained, time, turn, .. } = message;
                let mut context = SendContext::new(turn);
                context.time = time;
                let pubsub = pubsub.with_context(context);
                let taken =
                    pubsub.publish_to_group(&realm, &topic, payload, &group, is_retained, REDELIVERY_TIMEOUT);
                taken.await.unwrap_or(false)
            }
        };
        tokio::select! {
            biased;
            () = self.durable.run(stop) => {}
            () = self.durable.redeliver(deliver) => {}
        }
    }

    /// Stores a message for the durable subscriptions that match it, if this node may publish it.
    pub(crate) fn record(
        &self,
        realm: &Realm,
        topic: &Name,
        payload: &Payload,
        mode: Mode,
        exemption: Option<&Exemption>,
    ) -> Result<Option<Recorded>, Error> {
        let Mode { is_retained, is_acknowledged, skips_join, is_local_first, time } = mode;
        let is_kept = is_acknowledged && skips_join && self.durable.is_learning();
        if !is_kept && !self.durable.may_match(realm, topic.as_str(), is_acknowledged) {
            return Ok(None);
        }
        match self.pubsub.check_publish(realm, topic, payload) {
            Err(error) if is_retained => return Err(RetainError::from(error).into()),
            checked => checked?,
        }
        if is_retained {
            // A refused value is not published, so durable subscriptions must not get it either.
            self.pubsub.check_retained_size(realm, topic, payload.bytes.len())?;
        }
        let message = Outgoing { realm, topic, payload, is_retained, is_acknowledged, exemption };
        match is_local_first {
            true => Ok(self.durable.record_local_first(message, time)?),
            false => Ok(self.durable.record_at(message, time)?),
        }
    }
}
