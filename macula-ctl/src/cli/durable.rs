//! Arguments of `durable` and `outbox`.

use clap::{Args, Subcommand};

use super::RealmArg;

#[derive(Debug, Subcommand)]
pub(crate) enum DurableCommand {
    /// List the node's durable subscriptions and their backlogs
    List {
        /// Include the subscriptions of other nodes, with the messages that this node holds for them
        #[arg(long)]
        all: bool,
    },
    /// Delete a durable subscription of this node, and its backlog on all nodes
    Delete {
        /// Subscription name
        name: String,
        #[command(flatten)]
        scope: RealmArg,
    },
}

#[derive(Debug, Args)]
pub(crate) struct OutboxArgs {
    #[command(subcommand)]
    pub(crate) command: Option<OutboxCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum OutboxCommand {
    /// Drop the backlog for a subscription of another node. Its subscriber will see a gap
    ///
    /// If that node is absent, nothing more is stored for the subscription until it returns.
    Discard {
        /// Subscribing node, given by id, unique id prefix or name
        #[arg(value_name = "NODE")]
        owner: String,
        /// Subscription name
        name: String,
        #[command(flatten)]
        scope: RealmArg,
    },
}
