//! The election of the one node that runs a `--single` plugin.
//!
//! With `--durable`, every candidate has its own subscription, and standbys discard what a leader has processed. A
//! standby may hold messages that the leader never got, for example from before the leader joined. It then stalls,
//! says so in its campaign value, and idle leaders resign until it has had its turn.

use std::time::Duration;

use macula::coordination::{ElectionChanges, FencingToken};
use macula::{Election, Error};
use macula_proto::erase::boxed;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::{Failure, Plugin, group_object_name};

/// Time for which a standby must be stalled before it asks for a turn.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

const READY: &str = "ready";
const STALLED: &str = "stalled";

/// A candidacy, which ends when this is dropped.
pub(super) struct Leadership {
    election: Election,
    changes: ElectionChanges,
    /// The token of the term for which this node has loaded the plugin's state.
    term: Option<FencingToken>,
    stalled_since: Option<Instant>,
    value: &'static str,
    runtime: Handle,
}

impl Leadership {
    /// Opens the election once this node is in contact with the mesh from which `signer` deployed the plugin.
    pub(super) async fn open(plugin: &Plugin, signer: &str) -> Result<Self, Failure> {
        let node = &plugin.node;
        // A node that has restarted without seeds would otherwise found a Raft group of its own.
        let needs_peer =
            signer != node.node_id().to_string() && !node.operator().has_group_copy(&node.realm());
        let contact = async {
            node.arrived().await;
            if needs_peer { node.joined().await } else { Ok(()) }
        };
        let unreachable = |_| Failure::Refused("the election needs contact with the mesh".into());
        timeout(CONTACT_TIMEOUT, contact).await.map_err(unreachable)??;
        let election = plugin.node.election(&group_object_name(&plugin.monitor.name, plugin.incarnation))?;
        let changes = election.changes();
        let runtime = plugin.runtime.clone();
        Ok(Self { election, changes, term: None, stalled_since: None, value: READY, runtime })
    }

    pub(super) async fn campaign(&self) -> Result<(), Error> {
        self.election.campaign(self.value).await.map(drop)
    }

    /// Returns whether this node has begun a term, and its lease is still valid.
    pub(super) fn is_leading(&self) -> bool {
        self.term.is_some() && self.election.token() == self.term
    }

    /// Waits until the election may have changed. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        self.changes.next().await;
    }

    /// Returns the token of a term that has just begun, or has resumed after its lease had expired.
    pub(super) fn begin_term(&mut self) -> Option<FencingToken> {
        let token = self.election.token();
        let previous = std::mem::replace(&mut self.term, token);
        token.filter(|_| previous != token)
    }

    /// Records whether this node's oldest message is still unprocessed.
    pub(super) async fn set_stalled(&mut self, is_stalled: bool) -> Result<(), Failure> {
        self.stalled_since = is_stalled.then(|| self.stalled_since.unwrap_or_else(Instant::now));
        let value = if self.stalled_since.is_some_and(|since| since.elapsed() >= STALL_TIMEOUT) {
            STALLED
        } else {
            READY
        };
        if std::mem::replace(&mut self.value, value) != value {
            self.campaign().await?;
        }
        Ok(())
    }

    /// Moves an idle leader to the end of the queue if another candidate is stalled.
    pub(super) async fn review(&mut self, is_idle: bool) -> Result<(), Failure> {
        // The resignation of this node's previous worker may have come late.
        if !self.election.is_candidate() {
            self.campaign().await?;
        }
        if !self.is_leading() || !is_idle {
            return Ok(());
        }
        self.set_stalled(false).await?;
        let candidates = self.election.get_members().await.unwrap_or_default();
        if candidates.iter().skip(1).any(|candidate| candidate.value == STALLED) {
            self.election.resign().await?;
            self.campaign().await?;
        }
        Ok(())
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        // This must outlive the plugin's thread.
        self.runtime.spawn(boxed(self.election.resign()));
    }
}
