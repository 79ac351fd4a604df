//! Arguments of `clients` and `user`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::values::path;

#[derive(Debug, Args)]
pub(crate) struct Clients {
    #[command(subcommand)]
    pub(crate) command: Option<ClientsCommand>,
    #[command(flatten)]
    pub(crate) scope: GatewayScope,
    /// List the clients' subscriptions, on all gateways unless `--gateway` selects one
    #[arg(long)]
    pub(crate) subscriptions: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GatewayScope {
    /// Cover the clients of all gateways in the mesh [default: only this node's]
    #[arg(long)]
    pub(crate) all: bool,
    /// Cover the clients of the gateway with this node name or id
    #[arg(long, value_name = "NODE", conflicts_with = "all")]
    pub(crate) gateway: Option<String>,
}

impl GatewayScope {
    /// Returns whether the command covers only the selected node's own clients.
    pub(crate) const fn is_local(&self) -> bool {
        !self.all && self.gateway.is_none()
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClientsCommand {
    /// Disconnect a user's clients. They can reconnect unless the user is removed with `user remove`
    Disconnect {
        /// User name
        user: String,
        /// Disconnect only the client with this id
        #[arg(long, value_name = "ID")]
        client: Option<String>,
        /// Also delete their subscriptions and queued messages
        #[arg(long)]
        forget: bool,
        #[command(flatten)]
        scope: GatewayScope,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user or change a password. The password is prompted for, or read from stdin
    Add {
        /// User name; policies refer to it as `user:NAME`
        name: String,
        #[command(flatten)]
        users: UsersFileArg,
    },
    /// Remove a user and disconnect their clients
    Remove {
        /// User name
        name: String,
        #[command(flatten)]
        users: UsersFileArg,
    },
    /// List the users
    List {
        #[command(flatten)]
        users: UsersFileArg,
    },
}

#[derive(Debug, Args)]
pub(crate) struct UsersFileArg {
    /// Use this users file directly [default: the running node's file]
    #[arg(long, value_parser = path)]
    file: Option<PathBuf>,
}

impl UserCommand {
    /// Returns the path given with `--file`.
    pub(crate) fn file(&self) -> Option<&Path> {
        let (Self::Add { users, .. } | Self::Remove { users, .. } | Self::List { users }) = self;
        users.file.as_deref()
    }
}
