//! `dev`: runs a local test mesh in one process.

use std::env;
use std::future::ready;
use std::pin::pin;

use macula::Node;
use macula::config::{LogFormat, RawConfig};
use macula_proto::erase::boxed;
use tokio::task::JoinSet;

use crate::cli::Dev;
use crate::client::Client;
use crate::daemon;
use crate::error::CliError;
use crate::scratch_dir::ScratchDir;
use crate::signals::stop_requested;
use crate::{logging, output, socket_discovery, sys};

pub(crate) async fn dev(args: Dev) -> Result<(), CliError> {
    let wanted = RawConfig::new().set("log.level", &args.log_level).build();
    let wanted = wanted.map_err(|errors| super::start::misconfigured(&errors))?;
    let log = logging::init(&wanted.log.level, LogFormat::Text, None)?;
    // Handle signals from here on, so that they do not leave the directory behind.
    let mut signal = pin!(stop_requested());
    let scratch = scratch_dir();
    let progress = super::progress(&format!("starting {}", output::count(args.nodes, "node")));
    let mut nodes: Vec<Node> = Vec::new();
    for name in free_names(args.nodes, is_running).await {
        let mut builder = Node::builder()
            .name(&name)
            .listen("127.0.0.1:0")
            .set("bootstrap.multicast", !args.alone)
            // These nodes never come back, so they must not take votes from nodes that do.
            .set("platform.eligible", "false");
        if let Some(scratch) = &scratch {
            builder = builder.data_dir(scratch.path().join(&name));
        }
        // Seed each node with its predecessor only. Membership discovers the rest.
        if let Some(before) = nodes.last() {
            builder = builder.seed(&before.listen_addrs()[0].to_string());
        }
        let node = builder.start().await.map_err(|error| {
            CliError::start(format!("node `{name}` could not start: {error}"), None, error.is_in_use())
        })?;
        nodes.push(node);
        tokio::select! {
            biased;
            outcome = &mut signal => {
                progress.finish_and_clear();
                let shutdowns = nodes.into_iter().map(|node| boxed(async move { node.shutdown().await }));
                shutdowns.collect::<JoinSet<_>>().join_all().await;
                return outcome;
            }
            () = ready(()) => {}
        }
    }
    progress.finish_and_clear();
    let rows: Vec<_> = nodes.iter().map(row).collect();
    let first_name = nodes[0].name();
    let first_node = Client::new(nodes[0].operator().admin_socket().to_owned());
    let announce = async || {
        output::rows(&rows)?;
        if output::is_human_readable() {
            print_console_link(&first_node, &first_name).await;
        }
        if let Some(scratch) = &scratch {
            output::say(&format!(
                "the nodes' data is in {}, and is deleted on exit",
                scratch.path().display()
            ));
        }
        output::say(&format!(
            "`macula_ctl --node {first_name} members` shows the mesh; press Ctrl-C to stop"
        ));
        Ok(())
    };
    daemon::run(nodes, log, || signal, announce).await
}

/// Creates the directory for the nodes' data, or warns that they run without one.
fn scratch_dir() -> Option<ScratchDir> {
    let warn = |error: &_| {
        output::say(&format!(
            "warning: the nodes have no data directories, so they refuse plugins, users and durable subscriptions: \
             {error}; set {} to a writable directory",
            sys::file::TEMP_VARIABLE
        ));
    };
    ScratchDir::create(&env::temp_dir()).inspect_err(warn).ok()
}

/// Returns the first `count` names of the sequence `dev1`, `dev2`, … that are not taken.
async fn free_names(count: u8, is_taken: impl AsyncFn(&str) -> bool) -> Vec<String> {
    let mut names = Vec::new();
    let mut number = 0;
    while names.len() < usize::from(count) {
        number += 1;
        let name = format!("dev{number}");
        if !is_taken(&name).await {
            names.push(name);
        }
    }
    names
}

/// Returns whether a process listens on the admin socket of the node `name`.
async fn is_running(name: &str) -> bool {
    let Some(socket) = socket_discovery::by_name(name).await else { return false };
    sys::socket::probe(&socket).await.is_ok()
}

/// Opens the node's web console on a loopback port and prints a sign-in link. The mesh keeps running if that fails.
async fn print_console_link(client: &Client, name: &str) {
    match super::access::request_link(client, false).await {
        Ok(link) => {
            output::say(&format!("web console: {}", link.url));
            output::say(&format!(
                "the link works once and expires after a minute; `macula_ctl --node {name} console` opens a \
                 new one"
            ));
        }
        Err(error) => output::say(&format!("warning: could not open the web console: {error}")),
    }
}

fn row(node: &Node) -> super::inspect::RunningNode {
    super::inspect::RunningNode {
        name: node.name(),
        state: "running".into(),
        id: Some(node.node_id().to_string()),
        listen: node.listen_addrs().iter().map(ToString::to_string).collect(),
        pid: Some(std::process::id()),
        socket: node.operator().admin_socket().display().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_of_running_nodes_are_skipped() {
        assert_eq!(free_names(2, async |_| false).await, ["dev1", "dev2"]);
        let names = free_names(3, async |name| matches!(name, "dev1" | "dev3")).await;
        assert_eq!(names, ["dev2", "dev4", "dev5"]);
    }
}
