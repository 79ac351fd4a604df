//! Copies retained messages from the running broker to the new node's data directory.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use macula::pubsub::spelling::push_level;
use macula::{Name, Node, Publish};
use tokio::task::JoinSet;

use super::broker::{self, Login, RetainedMessage};
use crate::cli::ImportMosquitto;
use crate::error::{CliError, Kind};
use crate::output::count;
use crate::passphrase;

/// The topic on which mosquitto reports the number of retained messages, including those in `$SYS`.
const COUNT_TOPIC: &str = "$SYS/broker/retained messages/count";

/// Number of messages that are stored concurrently, so that they share disk writes.
const CONCURRENCY: usize = 64;

/// The retained messages of a broker.
pub(super) struct Snapshot {
    messages: BTreeMap<String, RetainedMessage>,
    /// A warning if the broker may have further messages.
    doubt: Option<String>,
}

impl Snapshot {
    /// Downloads the messages from `--broker`, or else from the broker that listens on `listener`.
    pub(super) async fn take(args: &ImportMosquitto, listener: Option<SocketAddr>) -> Result<Self, CliError> {
        let address = args.broker.clone().or_else(|| listener.map(local_address)).ok_or_else(|| {
            let message =
                "`--retained` needs a listener for MQTT without TLS, and the configuration has none";
            CliError::usage(message, "add one to the running broker, and pass `--broker HOST:PORT`")
        })?;
        let login = args.user.as_deref().map(login).transpose()?;
        let progress = crate::commands::progress("downloading retained messages");
        let downloaded = broker::download(&address, login.as_ref()).await;
        progress.finish_and_clear();
        let mut messages = downloaded.map_err(|cause| CliError::Local {
            kind: Kind::Unreachable,
            message: format!("cannot copy the retained messages from {address}: {cause}"),
            hint: Some(
                "mosquitto must be running; `--user NAME` signs in, and `--broker` sets its address".into(),
            ),
        })?;
        let doubt = doubt(&messages);
        messages.retain(|topic, _| !topic.starts_with("$SYS/"));
        Ok(Self { messages, doubt })
    }

    /// Stores the messages on `node`. Returns how many were stored, and adds a warning for each other one.
    pub(super) async fn store(self, node: &Node, warnings: &mut Vec<String>) -> usize {
        warnings.extend(self.doubt);
        let mut waiting = self.messages.into_iter();
        let mut running = JoinSet::new();
        let mut stored = 0;
        loop {
            for (topic, message) in waiting.by_ref().take(CONCURRENCY - running.len()) {
                let node = node.clone();
                running.spawn(async move {
                    let outcome = retain(&node, &topic, message).await;
                    outcome.map_err(|cause| format!("the retained message `{topic}` was not copied: {cause}"))
                });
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

fn login(user: &str) -> Result<Login, CliError> {
    let file = (!io::stdin().is_terminal()).then_some(Path::new("-"));
    let password = passphrase::ask(file, &format!("Password of {user} at the broker"), false)?;
    Ok(Login { user: user.into(), password })
}

/// Compares the download with the broker's own count, because mosquitto omits messages silently.
fn doubt(messages: &BTreeMap<String, RetainedMessage>) -> Option<String> {
    let causes = "mosquitto omits topics that the user may not read or that start with `$`, and may drop \
                  messages beyond `max_queued_messages`";
    let reported = messages.get(COUNT_TOPIC);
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

async fn retain(node: &Node, topic: &str, message: RetainedMessage) -> Result<(), String> {
    let mut name = String::new();
    for level in topic.split('/') {
        push_level(level, &mut name);
        name.push('.');
    }
    name.pop();
    let name = name.parse::<Name>().map_err(|error| error.to_string())?;
    let mut publish = Publish::to(name, message.payload);
    if let Some(lifetime) = message.lifetime {
        let expires = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + lifetime;
        publish = publish.header("mqtt-expires", expires.as_secs().to_string()).retain_for(lifetime);
    }
    node.publish_retained(publish).await.map(drop).map_err(|error| error.to_string())
}
