//! Handles a voter whose store is unusable (corruption, a missing or foreign file, a lost sector), or whose
//! engine panics twice within a minute.
//!
//! ```text
//! unusable store ── applications continue through the other voters
//!    ├── a quorum without this node has a leader ──▶ set the files aside, rejoin as a new voter
//!    └── otherwise ──▶ keep the files, and report the problem and the remedy
//! ```
//!
//! Raft requires a voter to vote once per term and to keep what it has acknowledged. A voter that cannot read
//! its vote or log can guarantee neither, so its [`VoterId`] is retired for good. The node rejoins under a
//! new id, and once it has caught up, the leader replaces the old id with the new one in a single change.
//!
//! If other voters are lost too, the damaged files may be the only remaining data. They are therefore
//! replaced only while the other voters form a quorum and have a leader. That quorum overlaps with the quorum
//! of every acknowledged write, so its leader has all acknowledged entries.

use std::time::Duration;

use bytes::Bytes;
use macula_transport::Transport;

use super::run::Participant;
use crate::group::error::{CoordinationError, Result};
use crate::group::member::agent::Agent;
use crate::group::member::replica::Replica;
use crate::group::wire::messenger::DISCOVERY_FANOUT;
use crate::{GroupId, LogStore, StoreError, VoterId};

/// Grace period after the store becomes unusable. During this time, the node may not have found its group
/// yet, and the group may not have noticed the loss.
const SEARCH_MAX: Duration = Duration::from_secs(5);

/// The reason why an unusable store is not replaced.
#[derive(Debug)]
enum Obstacle {
    /// Discovery is still in progress.
    Searching,
    /// No other voter of the group is known.
    Alone,
    /// The other voters have no leader with a quorum.
    NoMajority,
    /// This node is not a member of the realm's group.
    NotMember,
    /// The store also holds groups of other realms.
    OtherRealms,
    /// A new store could not be created.
    Store(StoreError),
}

impl<T: Transport, S: LogStore> Participant<T, S> {
    /// Returns the store error behind `error`, if the store is the cause.
    pub(crate) fn store_cause(&self, error: &CoordinationError) -> Option<StoreError> {
        match error {
            // The data is only suspected to be stale, which is resolved by asking the other voters again.
            CoordinationError::Store(StoreError::Doubted(_)) => None,
            CoordinationError::Store(cause) => Some(cause.clone()),
            // The engine wraps store errors in its own, so ask the store directly.
            CoordinationError::Stopped(_) => self.agent.env.store.damage(self.agent.replica()?.key),
            _ => None,
        }
    }

    /// Falls back to using the group as a client. Returns `Ok` if this node may now rejoin as a new voter.
    ///
    /// # Errors
    /// [`CoordinationError::Store`] with the reason why the node cannot rejoin, and advice for the operator.
    pub(crate) async fn fall_back_to_client(&self, cause: StoreError) -> Result<()> {
        if cause.is_damage() {
            return Ok(self.reset_store(&cause).await?);
        }
        // The failure may be temporary. A member already knows the other voters, so only non-members need
        // discovery.
        if self.agent.member().is_none() {
            self.messenger.discover(self.messenger.discovery_targets(DISCOVERY_FANOUT)).await;
        }
        Err(cause.into())
    }

    /// Tries once to replace a damaged replica, and returns whether that succeeded. If it did not, the member
    /// continues with the data that is still readable.
    pub(crate) async fn try_replace_replica(&self, damage: StoreError) -> bool {
        if std::mem::replace(&mut self.agent.state.lock().faults.has_abandoned, true) {
            return false;
        }
        let begun = self.reset_store(&damage).await;
        if let Err(cause) = &begun {
            tracing::error!(
                realm = %self.agent.realm, %cause,
                "local replica is damaged; continuing with the readable data"
            );
        }
        begun.is_ok()
    }

    /// Abandons the replica if its engine has panicked repeatedly and the group continues without this node.
    /// Returns whether the replica was abandoned.
    ///
    /// # Errors
    /// [`CoordinationError::Store`] if the engine may not restart yet and the replica cannot be abandoned.
    pub(crate) async fn abandon_after_panics(&self) -> Result<bool> {
        let blocking_panic = self.agent.state.lock().faults.blocking_panic();
        let Some(panicked) = blocking_panic else { return Ok(false) };
        if self.reset_store(&StoreError::Lost(panicked.to_string().into())).await.is_ok() {
            return Ok(true);
        }
        let text = format!(
            "{panicked}. The engine restarts after a minute. This node will rejoin sooner, as a new voter, \
             if a majority of the other voters has a leader"
        );
        Err(StoreError::Lost(text.into()).into())
    }

    /// Replaces the store with an empty one, provided that the group continues without this node.
    ///
    /// # Errors
    /// An error that explains why the files were kept, with advice for the operator.
    async fn reset_store(&self, cause: &StoreError) -> Result<(), StoreError> {
        self.agent.stop_membership();
        let realm = &self.agent.realm;
        let cause = self.agent.with_path(cause);
        let obstacle = match self.replace_store().await {
            Ok(aside) => {
                tracing::warn!(
                    %realm, %cause,
                    "local replica is unusable; rejoining the group as a new voter (old files moved to \
                     {aside})"
                );
                return Ok(());
            }
            Err(Obstacle::Alone | Obstacle::NotMember) if self.is_starting_up() => Obstacle::Searching,
            Err(obstacle) => obstacle,
        };
        Err(StoreError::Lost(format!("{cause}. {}", obstacle.remedy(&self.agent.files())).into()))
    }

    fn is_starting_up(&self) -> bool {
        let since = self.agent.state.lock().aside_since;
        since.is_some_and(|since| self.agent.env.clock.now().since(since) < SEARCH_MAX)
    }

    /// Replaces the store and returns the location of the old files.
    async fn replace_store(&self) -> Result<String, Obstacle> {
        let Some(info) = self.leader_without_self().await else {
            let has_others = self.agent.voters().iter().any(|voter| voter.node != self.agent.me());
            return Err(if has_others { Obstacle::NoMajority } else { Obstacle::Alone });
        };
        let is_ours = match self.agent.stored_replica() {
            Ok(Some(replica)) => replica.is_in(&info),
            // This node had no replica.
            Ok(None) => true,
            Err(_) => info.voters.iter().chain(&info.silent).any(|member| member.node == self.agent.me()),
        };
        if !is_ours {
            return Err(Obstacle::NotMember);
        }
        let mut marks = self.other_realms_tombstones()?;
        marks.push((info.group, Replica::tombstone(&self.agent.realm)));
        let _writing = self.agent.writing.lock().await;
        let aside = self.agent.env.store.replace(marks).map_err(Obstacle::Store)?;
        self.agent.forget(Some(info));
        Ok(aside)
    }

    /// Returns the tombstones of other realms, which must be carried over to a new store.
    fn other_realms_tombstones(&self) -> Result<Vec<(GroupId, Bytes)>, Obstacle> {
        let Ok(replicas) = self.agent.env.store.groups() else {
            return if self.agent.is_only_realm { Ok(Vec::new()) } else { Err(Obstacle::OtherRealms) };
        };
        let others =
            replicas.into_iter().filter(|(_, bytes)| !Replica::is_of(bytes.clone(), &self.agent.realm));
        let others: Vec<_> = others.collect();
        match others.iter().all(|(_, bytes)| Replica::is_tombstone(bytes.clone())) {
            true => Ok(others),
            false => Err(Obstacle::OtherRealms),
        }
    }
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// Returns the current store problem, with advice for the operator.
    pub(crate) fn store_error(&self) -> Option<StoreError> {
        let (store_error, has_abandoned) = {
            let state = self.state.lock();
            (state.store_error.clone(), state.faults.has_abandoned)
        };
        if store_error.is_some() {
            return store_error;
        }
        let damage = self.damage()?;
        let is_alone = self.voters().iter().all(|voter| voter.node == self.me());
        let remedy = match is_alone || has_abandoned {
            true => format!("only a backup of {} can restore it", self.files()),
            false => "this node will rejoin as a new voter once the other voters form a quorum".into(),
        };
        let damage = self.with_path(&damage);
        Some(StoreError::Lost(
            format!("{damage}. The node continues with the readable data; {remedy}").into(),
        ))
    }

    /// Returns the damage that a running member has found in its replica.
    fn damage(&self) -> Option<StoreError> {
        let state = self.state.lock();
        let replica = state.participation.replica().filter(|_| state.member.is_some())?;
        self.env.store.damage(replica.key)
    }

    /// Returns whether the running replica is damaged and the other voters have a quorum without it.
    pub(crate) fn should_give_up_replica(&self) -> bool {
        if self.damage().is_none() || self.state.lock().faults.has_abandoned {
            return false;
        }
        let status = self.status();
        let is_there = |voter: &&VoterId| voter.node != self.me() && !status.silent.contains(voter);
        status.voters.iter().filter(is_there).count() * 2 > status.voters.len()
    }

    /// Formats `cause`, prefixed with the store's path.
    fn with_path(&self, cause: &StoreError) -> String {
        let text = cause.to_string();
        match self.env.store.path().map(|path| path.display().to_string()) {
            Some(path) if !text.contains(&path) => format!("{path}: {text}"),
            _ => text,
        }
    }

    /// Returns a shell glob that matches all of the store's files.
    fn files(&self) -> String {
        self.env.store.path().map_or_else(|| "its files".into(), |path| format!("{}*", path.display()))
    }
}

impl Obstacle {
    /// Returns advice for the operator.
    fn remedy(&self, files: &str) -> String {
        let move_away = format!("stop the node, move {files} elsewhere, and start it again");
        match self {
            Self::Searching => "The node is looking for other voters of the group".into(),
            Self::Alone => format!(
                "No other voter of its group answers. If there is none, only a backup of {files} can restore elections, locks and logs. \
                 To start without them, {move_away}"
            ),
            Self::NoMajority => "This node keeps its files, and resumes voting automatically once a \
                                 majority of the other voters has a leader. If they are permanently lost, \
                                 run `macula_ctl raft recover` on a healthy voter to rebuild the group from \
                                 that voter's data"
                .into(),
            Self::NotMember => format!(
                "This node is not a member of the realm's group, and uses it as a client. To discard its \
                 old data and let it become a voter, {move_away}"
            ),
            Self::OtherRealms => format!(
                "The same files hold groups of other realms, so they are not replaced automatically. To let \
                 the node vote again, {move_away}. Data stored only on this node will be lost, in all \
                 realms"
            ),
            Self::Store(cause) => format!("A new store cannot be created: {cause}"),
        }
    }
}
