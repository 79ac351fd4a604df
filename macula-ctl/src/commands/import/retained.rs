//! Copies retained messages from the running broker to the new node's data directory.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use macula::tasks::TaskSet;
use macula::{Node, Publish};
use macula_gateway::{RetainedMessage, RetainedMessages, download_retained_with};
use macula_proto::erase::boxed;

use crate::cli::ImportMosquitto;
use crate::error::{CliError, Kind};
use crate::output::count;
use crate::passphrase;

/// The topic on which mosquitto reports the number of retained messages, including those in `$SYS`.
const COUNT_TOPIC: &str = "$SYS/broker/retained messages/count";

/// First levels that are always downloaded, because the bridges to AWS IoT Core and Azure IoT Hub use them.
const COMMON_DOLLAR_LEVELS: [&str; 2] = ["$aws", "$iothub"];

/// First levels that belong to the broker.
const RESERVED_LEVELS: [&str; 3] = ["$SYS", "$CONTROL", "$share"];

/// Number of messages that are stored concurrently, so that they share disk writes.
const CONCURRENCY: usize = 64;

/// The retained messages of a broker.
pub(super) struct Snapshot {
    messages: RetainedMessages,
    /// Warnings about further messages that the broker may have.
    doubts: Vec<String>,
}

impl Snapshot {
    /// Downloads the messages from `--broker`, or else from the broker that listens on `listener`.
    ///
    /// `dollar_levels` are the first levels with `$` that the configuration mentions.
    pub(super) async fn take(
        args: &ImportMosquitto,
        listener: Option<SocketAddr>,
        dollar_levels: &BTreeSet<String>,
    ) -> Result<Self, CliError> {
        let address = args.broker.clone().or_else(|| listener.map(local_address)).ok_or_else(|| {
            let message =
                "`--retained` needs a listener for MQTT without TLS, and the configuration has none";
            CliError::usage(message, "add one to the running broker, and pass `--broker HOST:PORT`")
        })?;
        let password = args.user.as_deref().map(ask_password).transpose()?;
        let progress = crate::commands::progress("downloading retained messages");
        let named = dollar_levels.iter().chain(&args.retained_prefix).map(String::as_str);
        let levels = named.chain(COMMON_DOLLAR_LEVELS).filter(|level| !RESERVED_LEVELS.contains(level));
        let filters: Vec<String> =
            BTreeSet::from_iter(levels).iter().map(|level| format!("{level}/#")).collect();
        let login = args.user.as_deref().zip(password.as_deref());
        let downloaded = download_retained_with(&address, login, &filters).await;
        progress.finish_and_clear();
        let mut messages = downloaded.map_err(|cause| CliError::Local {
            kind: Kind::Unreachable,
            message: format!("cannot copy the retained messages from {address}: {cause}"),
            hint: Some(
                "mosquitto must be running; `--user NAME` signs in, and `--broker` sets its address".into(),
            ),
        })?;
        // The broker's count can be ten seconds old, so it cannot rule out such topics.
        let unseen = format!(
            "mosquitto cannot list the topics that start with `$`, so only those in {} were copied. \
             `--retained-prefix` adds others",
            filters.join(", ")
        );
        let doubts = doubt(&messages).into_iter().chain([unseen]).collect();
        messages.retain(|topic, _| !topic.starts_with("$SYS/"));
        Ok(Self { messages, doubts })
    }

    /// Stores the messages on `node`. Returns how many were stored, and adds a warning for each other one.
    pub(super) async fn store(self, node: &Node, warnings: &mut Vec<String>) -> usize {
        warnings.extend(self.doubts);
        let mut waiting = self.messages.into_iter();
        let mut running = TaskSet::default();
        let mut stored = 0;
        loop {
            for (topic, message) in waiting.by_ref().take(CONCURRENCY - running.len()) {
                let node = node.clone();
                running.spawn(boxed(async move {
                    let outcome = retain(&node, message).await;
                    outcome.map_err(|cause| format!("the retained message `{topic}` was not copied: {cause}"))
                }));
            }
            match running.join_next().await {
                Some(Ok(Ok(()))) => stored += 1,
                Some(Ok(Err(warning))) => warnings.push(warning),
                Some(Err(panic)) => warnings.push(format!("a retained message was not copied: {panic}")),
                None => return stored,
            }
        }
    }
}

fn local_address(mut listener: SocketAddr) -> String {
    if listener.ip().is_unspecified() {
        listener.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    listener.to_string()
}

fn ask_password(user: &str) -> Result<String, CliError> {
    let file = (!io::stdin().is_terminal()).then_some(Path::new("-"));
    passphrase::ask(file, &format!("Password of {user} at the broker"), false)
}

/// Compares the download with the broker's own count, because mosquitto omits messages silently.
fn doubt(messages: &RetainedMessages) -> Option<String> {
    let causes = "mosquitto omits topics that the user may not read, and may drop \
                  messages beyond `max_queued_messages`";
    let reported = messages.get(COUNT_TOPIC).and_then(|count| count.as_ref().ok());
    let reported =
        reported.and_then(|count| str::from_utf8(&count.payload.bytes).ok()?.parse::<usize>().ok());
    match reported.map(|reported| reported.saturating_sub(messages.len())) {
        Some(0) => None,
        Some(missing) => {
            Some(format!("the broker counts {} more: {causes}", count(missing, "retained message")))
        }
        None => Some(format!("the copy cannot be verified without access to `$SYS/#`: {causes}")),
    }
}

async fn retain(node: &Node, message: Result<RetainedMessage, &'static str>) -> Result<(), String> {
    let message = message?;
    let mut publish = Publish::to(message.name, message.payload);
    if let Some(lifetime) = message.lifetime {
        publish = publish.retain_for(lifetime);
    }
    node.publish_retained(publish).await.map(drop).map_err(|error| error.to_string())
}
