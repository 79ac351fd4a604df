//! Arguments of `mesh`, `invite` and `cert`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::{lifetime, path};

#[derive(Debug, Subcommand)]
pub(crate) enum MeshCommand {
    /// Create a certificate authority, with this node as the first member
    ///
    /// If the node is alone, the mesh is closed immediately, and other nodes need a ticket from `invite`.
    /// Otherwise, enrol each existing member with `mesh join`, then run `mesh close`. If no node is running,
    /// the mesh is created for the node that `start` would run.
    Create {
        /// Mesh name: 1 to 63 letters, digits, `_`, `-` and dots
        name: String,
        /// Realm of the node; may be repeated [default: the node's current realms]
        #[arg(long, value_name = "REALM")]
        realm: Vec<String>,
        #[command(flatten)]
        stopped: StoppedNodeArgs,
    },
    /// Show the mesh's name, authority and access mode, and the members without a certificate
    Show,
    /// Obtain a certificate for the running node with a ticket, without a restart
    Join {
        /// Ticket printed by `invite`
        ticket: String,
    },
    /// Admit only nodes with a certificate. No messages between them are lost
    Close {
        /// Close the mesh even if this disconnects members without a certificate
        #[arg(long)]
        force: bool,
    },
    /// Admit all nodes again
    Open,
    /// Rotate the realm keys, which encrypt data stored on nodes of other realms
    ///
    /// Revoked nodes still know the old keys. Members receive the new keys within about a minute and start
    /// using them ten minutes later.
    Rekey,
    /// Import the authority's key from `cert export --key`, so that this node can issue certificates
    ///
    /// If no node is running, the key is imported for the node that `start` would run, which becomes a
    /// member.
    Import {
        /// File to import
        #[arg(value_parser = path)]
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseSource,
        #[command(flatten)]
        stopped: StoppedNodeArgs,
    },
}

/// Source of the passphrase for an authority key.
#[derive(Debug, Args)]
pub(crate) struct PassphraseSource {
    /// Read the passphrase from the first line of this file, or from stdin for `-` [default: prompt if
    /// needed]
    #[arg(long, value_name = "FILE", value_parser = path)]
    pub(crate) passphrase_file: Option<PathBuf>,
}

/// Options that select a node that is not running.
#[derive(Debug, Args)]
pub(crate) struct StoppedNodeArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Configuration file of a stopped node
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Invite {
    #[command(subcommand)]
    pub(crate) command: Option<InviteCommand>,
    /// Policy role for the invited nodes; may be repeated
    #[arg(long, value_name = "ROLE")]
    pub(crate) role: Vec<String>,
    /// Name of the invited nodes' scope, which they cannot change; see `scope.enabled`
    #[arg(long, value_name = "NAME", value_parser = scope_name)]
    pub(crate) scope: Option<String>,
    /// Realm for the invited nodes; may be repeated [default: this node's realms]
    #[arg(long, value_name = "REALM")]
    pub(crate) realm: Vec<String>,
    /// Lifetime of the ticket, e.g. 30m or 7d
    #[arg(long, value_name = "TIME", value_parser = lifetime, default_value = "1h")]
    pub(crate) expires: Duration,
    /// Number of nodes that can use the ticket
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) count: u32,
    /// Also give the invited nodes the authority's key, so that they can issue certificates
    #[arg(long)]
    pub(crate) authority: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum InviteCommand {
    /// List the tickets issued by this node and the nodes that used them
    List,
    /// Withdraw a ticket. Nodes that already used it remain members
    Withdraw {
        /// Ticket, or a prefix of its id
        ticket: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Show the issuer, realms, roles and expiry of the node's certificate
    Show,
    /// Renew the node's certificate now. It is renewed automatically after two thirds of its lifetime
    Renew,
    /// Replace the certificate authority while the mesh is running
    ///
    /// All nodes renew their certificates automatically. The old authority remains trusted for 30 days.
    Rotate {
        /// Treat the old key as compromised: reject anything newly signed with it, and stop trusting it
        /// within a minute. Other nodes receive the new key only through `invite --authority`
        #[arg(long)]
        at_once: bool,
    },
    /// Revoke a node's certificate across the mesh, within seconds
    ///
    /// The node's connections are closed and its announcements are removed. A ticket created afterwards
    /// admits it again. This command must run on a node that holds the authority's key.
    Revoke {
        /// Node id, unique id prefix or name
        // Not named `node`, which would clash with the global option.
        #[arg(value_name = "NODE")]
        member: String,
        /// Undo the revocation, making the certificate valid again
        #[arg(long)]
        undo: bool,
    },
    /// Export the authority's certificate, and optionally its key as a backup
    Export {
        /// Output file, readable only by its owner [default: stdout]
        #[arg(value_parser = path)]
        file: Option<PathBuf>,
        /// Include the private key. Anyone who has it can issue certificates
        #[arg(long)]
        key: bool,
        /// Encrypt the key, prompting for a passphrase
        #[arg(long, requires = "key")]
        passphrase: bool,
        /// Encrypt the key with the passphrase in the first line of this file, or of stdin for `-`
        #[arg(long, value_name = "FILE", value_parser = path, requires = "key")]
        passphrase_file: Option<PathBuf>,
    },
    /// Set or change the passphrase that encrypts the authority's key on disk
    ///
    /// After a restart, the node cannot issue certificates until `cert unlock`, unless
    /// `security.passphrase_file` is set.
    Passphrase {
        #[command(flatten)]
        from: PassphraseSource,
        /// Store the key unencrypted again
        #[arg(long, conflicts_with = "passphrase_file")]
        remove: bool,
    },
    /// Unlock the authority's key after a restart, so that the node can issue certificates
    Unlock {
        #[command(flatten)]
        from: PassphraseSource,
    },
}

/// Accepts the same names as the key `scope.name`.
fn scope_name(text: &str) -> Result<String, String> {
    let config = macula::config::RawConfig::new().set("scope.name", text).build().ok();
    let rule = "expected 1 to 32 letters, digits, `_`, `-` and dots, not beginning with a dot";
    config.and_then(|config| config.scope.name.clone()).ok_or_else(|| rule.into())
}
