//! `dev`: runs a local test mesh in one process.

use macula::Node;
use macula::config::{LogFormat, RawConfig};

use crate::cli::Dev;
use crate::client::Client;
use crate::daemon;
use crate::error::CliError;
use crate::{logging, output};

pub(crate) async fn dev(args: Dev) -> Result<(), CliError> {
    let wanted = RawConfig::new().set("log.level", &args.log_level).build();
    let wanted = wanted.map_err(|errors| super::start::misconfigured(&errors))?;
    let log = logging::init(&wanted.log.level, LogFormat::Text, None)?;
    let progress = super::progress(&format!("starting {}", output::count(args.nodes, "node")));
    let mut nodes: Vec<Node> = Vec::new();
    for n in 1..=args.nodes {
        let mut builder = Node::builder()
            .name(&format!("dev{n}"))
            .listen("127.0.0.1:0")
            .set("bootstrap.multicast", !args.alone)
            // These nodes have no persistent storage.
            .set("platform.eligible", "false");
        // Seed each node with its predecessor only. Membership discovers the rest.
        if let Some(before) = nodes.last() {
            builder = builder.seed(&before.listen_addrs()[0].to_string());
        }
        let node = builder.start().await.map_err(|error| {
            CliError::start(
                format!("node {n} of {} could not start: {error}", args.nodes),
                None,
                error.is_in_use(),
            )
        })?;
        nodes.push(node);
    }
    progress.finish_and_clear();
    let rows: Vec<_> = nodes.iter().map(row).collect();
    let first_node = Client::new(nodes[0].operator().admin_socket().to_owned());
    daemon::run(nodes, log, async || {
        output::rows(&rows)?;
        if output::is_human_readable() {
            print_console_link(&first_node).await;
        }
        output::say("`macula_ctl --node dev1 members` shows the mesh; press Ctrl-C to stop");
        Ok(())
    })
    .await
}

/// Opens the node's web console on a loopback port and prints a sign-in link. The mesh keeps running if that fails.
async fn print_console_link(client: &Client) {
    match super::access::request_link(client, false).await {
        Ok(link) => {
            output::say(&format!("web console: {}", link.url));
            output::say(
                "the link works once and expires after a minute; `macula_ctl --node dev1 console` opens a new one",
            );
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
