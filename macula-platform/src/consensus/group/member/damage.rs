//! A voter that cannot use what it kept: a bit flipped, a file is missing or another's, a disk has lost a sector. Or its engine panics, and does
//! so again within a minute.
//!
//! ```text
//!   cannot use its store ── its applications use the group through the other voters
//!        │
//!        ├── a majority follows a leader without this node ──▶ the files are put aside, and it joins as a new voter
//!        └── else ──▶ nothing is given up, and its health says what is wrong and what to do
//! ```
//!
//! A voter has promised to give one vote a term, and to keep what it acknowledged. Who cannot read its vote or its log can keep neither promise.
//! So nothing runs on such a store, and nobody ever answers for its number ([`VoterId`]) again. Under another number the same
//! node is another voter, which has promised nothing yet: the leader lets it in once it has the log, and takes the old one out in the same change.
//!
//! If others are lost as well, what cannot be read here may be all that is left. So the files make room only while a majority of the voters,
//! this one not among them, follows a leader. Whatever was acknowledged is on a majority too, so one of them has it; and then their leader has it.

use std::time::Duration;

use bytes::Bytes;
use macula_transport::Transport;

use crate::consensus::group::error::{CoordinationError, Result};
use crate::consensus::group::member::agent::Agent;
use crate::consensus::group::member::replica::Replica;
use crate::consensus::group::member::run::ASKED_AT_ONCE;
use crate::consensus::raft::{Group, Panicked};
use crate::consensus::{GroupId, LogStore, StoreError, VoterId};

/// For so long after it was started a node may not have heard of those who keep its group, nor these that it lost its store.
const SEARCH_MAX: Duration = Duration::from_secs(5);

/// An engine that panics again within this time is off for as long.
const PROBATION: Duration = Duration::from_secs(60);

/// What went wrong with the replica that this node has.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// The last panic of its engine, and whether it was the second one within a while.
    panicked: Option<(Panicked, bool)>,
    /// It is damaged in parts, and this node has tried to replace it.
    has_given_way: bool,
}

impl Faults {
    /// Notes whether an engine, which has ended, panicked.
    pub(crate) fn note<S: LogStore>(&mut self, group: &Group<S>) {
        let before = self.panicked.map(|(panicked, _)| panicked);
        if let Some(panicked) = group.panicked().filter(|panicked| Some(*panicked) != before) {
            let is_repeated = before.is_some_and(|before| panicked.at - before.at < PROBATION);
            self.panicked = Some((panicked, is_repeated));
        }
    }

    /// Why the engine is off, if it is.
    fn off(&self) -> Option<Panicked> {
        let (panicked, is_repeated) = self.panicked?;
        (is_repeated && panicked.at.elapsed() < PROBATION).then_some(panicked)
    }
}

/// Why a store that cannot be used stays where it is.
#[derive(Debug)]
enum Obstacle {
    /// Others may be found yet who know the group.
    Searching,
    /// Nobody else is heard who votes in its group.
    Alone,
    /// The others have no leader that a majority follows.
    NoMajority,
    /// The realm's group does not count this node among its members.
    Stranger,
    /// There are other groups in it.
    OtherRealms,
    /// No room can be made.
    Store(StoreError),
}

impl<T: Transport, S: LogStore> Agent<T, S> {
    /// What is wrong with the store, if that is why this node has no place in its group.
    pub(crate) fn blame(&self, error: &CoordinationError) -> Option<StoreError> {
        match error {
            // Whoever may have an old copy asks the other voters again.
            CoordinationError::Store(StoreError::Doubted(_)) => None,
            CoordinationError::Store(cause) => Some(cause.clone()),
            // The engine has words of its own for what it could not read.
            CoordinationError::Stopped(_) => self.env.store.damage(self.replica()?.key),
            _ => None,
        }
    }

    /// What is wrong with this node's store, and what to do.
    pub(crate) fn trouble(&self) -> Option<StoreError> {
        let (trouble, has_given_way) = {
            let state = self.state.lock();
            (state.trouble.clone(), state.faults.has_given_way)
        };
        if trouble.is_some() {
            return trouble;
        }
        let damage = self.damage()?;
        let is_alone = self.voters().iter().all(|voter| voter.node == self.me());
        let way_out = match is_alone || has_given_way {
            true => format!("only a backup of {} can restore it", self.files()),
            false => "this node rejoins as a new voter once the others have a majority without it".into(),
        };
        let damage = self.named(&damage);
        Some(StoreError::Lost(
            format!("{damage}. The node continues with what it can read; {way_out}").into(),
        ))
    }

    /// What a member found to be damaged of its replica, though it runs.
    fn damage(&self) -> Option<StoreError> {
        let state = self.state.lock();
        let replica = state.place.replica().filter(|_| state.member.is_some())?;
        self.env.store.damage(replica.key)
    }

    /// Whether a member that runs has found damage, and the others can do without it.
    pub(crate) fn gives_way(&self) -> bool {
        if self.damage().is_none() || self.state.lock().faults.has_given_way {
            return false;
        }
        let status = self.status();
        let is_there = |voter: &&VoterId| voter.node != self.me() && !status.silent.contains(voter);
        status.voters.iter().filter(is_there).count() * 2 > status.voters.len()
    }

    /// The store is of no use: finds others through whom this node uses the group. Returns once this node may join that as a new voter.
    ///
    /// # Errors
    /// [`CoordinationError::Store`]: it may not, why, and what to do.
    pub(crate) async fn do_without_store(&self, cause: StoreError) -> Result<()> {
        if cause.is_damage() {
            return Ok(self.begin_anew(&cause).await?);
        }
        // It may work again soon. A member asks those that it knows meanwhile.
        if self.member().is_none() {
            self.look_around(self.some_others(ASKED_AT_ONCE)).await;
        }
        Err(cause.into())
    }

    /// Whether a member that found damage in its replica has made room for a new one. That is tried once: if it fails, what can be read has to do.
    pub(crate) async fn makes_room(&self, damage: StoreError) -> bool {
        if std::mem::replace(&mut self.state.lock().faults.has_given_way, true) {
            return false;
        }
        let begun = self.begin_anew(&damage).await;
        if let Err(cause) = &begun {
            tracing::error!(realm = %self.realm, %cause, "this node continues with what it can read of the group");
        }
        begun.is_ok()
    }

    /// Whether the engine of this member was off, and the group went on without it: then its replica was given up.
    ///
    /// # Errors
    /// [`CoordinationError::Store`]: it is off, and nothing is given up.
    pub(crate) async fn gave_way_to_others(&self) -> Result<bool> {
        let off = self.state.lock().faults.off();
        let Some(panicked) = off else { return Ok(false) };
        if self.begin_anew(&StoreError::Lost(panicked.to_string().into())).await.is_ok() {
            return Ok(true);
        }
        let text = format!(
            "{panicked}. It restarts after a minute. If a majority of the other voters has a leader, this node rejoins as a new voter \
             before that"
        );
        Err(StoreError::Lost(text.into()).into())
    }

    /// Puts new files in the place of those that are there, if the group goes on without this node.
    ///
    /// # Errors
    /// Why they stay, and what to do.
    async fn begin_anew(&self, cause: &StoreError) -> Result<(), StoreError> {
        self.step_aside();
        let realm = &self.realm;
        let cause = self.named(cause);
        let obstacle = match self.replace_store().await {
            Ok(aside) => {
                tracing::warn!(
                    %realm, %cause,
                    "this node cannot use its copy of the group, which continues without it: it rejoins as a new voter. The old \
                     files are kept as {aside}"
                );
                return Ok(());
            }
            Err(Obstacle::Alone | Obstacle::Stranger) if self.has_just_begun() => Obstacle::Searching,
            Err(obstacle) => obstacle,
        };
        Err(StoreError::Lost(format!("{cause}. {}", obstacle.way_out(&self.files())).into()))
    }

    fn has_just_begun(&self) -> bool {
        let since = self.state.lock().aside_since;
        since.is_some_and(|since| self.env.clock.now().since(since) < SEARCH_MAX)
    }

    /// Returns where the files of before are.
    async fn replace_store(&self) -> Result<String, Obstacle> {
        let Some(info) = self.led_without().await else {
            let has_others = self.voters().iter().any(|voter| voter.node != self.me());
            return Err(if has_others { Obstacle::NoMajority } else { Obstacle::Alone });
        };
        let is_ours = match self.stored_replica() {
            Ok(Some(replica)) => replica.is_in(&info),
            // It was in none.
            Ok(None) => true,
            Err(_) => info.voters.iter().chain(&info.silent).any(|member| member.node == self.me()),
        };
        if !is_ours {
            return Err(Obstacle::Stranger);
        }
        let mut marks = self.marks_of_others()?;
        marks.push((info.group, Replica::given_up(&self.realm)));
        let _writing = self.writing.lock().await;
        let aside = self.env.store.replace(marks).map_err(Obstacle::Store)?;
        self.forget(Some(info));
        Ok(aside)
    }

    /// What a new store has to have of other realms: the groups that this node gave up there.
    fn marks_of_others(&self) -> Result<Vec<(GroupId, Bytes)>, Obstacle> {
        let Ok(replicas) = self.env.store.groups() else {
            return if self.is_only_realm { Ok(Vec::new()) } else { Err(Obstacle::OtherRealms) };
        };
        let others = replicas.into_iter().filter(|(_, bytes)| !Replica::is_of(bytes.clone(), &self.realm));
        let others: Vec<_> = others.collect();
        match others.iter().all(|(_, bytes)| Replica::is_given_up(bytes.clone())) {
            true => Ok(others),
            false => Err(Obstacle::OtherRealms),
        }
    }

    /// What is wrong, with the file in it.
    fn named(&self, cause: &StoreError) -> String {
        let text = cause.to_string();
        match self.env.store.path().map(|path| path.display().to_string()) {
            Some(path) if !text.contains(&path) => format!("{path}: {text}"),
            _ => text,
        }
    }

    /// All that belongs to the store, for a shell.
    fn files(&self) -> String {
        self.env.store.path().map_or_else(|| "its files".into(), |path| format!("{}*", path.display()))
    }
}

impl Obstacle {
    /// What to do, with these files.
    fn way_out(&self, files: &str) -> String {
        let move_away = format!("stop the node, move {files} elsewhere, and start it again");
        match self {
            Self::Searching => "The node is looking for other voters of the group".into(),
            Self::Alone => format!(
                "No other voter of its group answers. If there is none, only a backup of {files} can restore elections, locks and logs. \
                 To start without them, {move_away}"
            ),
            Self::NoMajority => "This node keeps its files, and votes again by itself once a majority of the other voters has a leader. \
                                 If they are lost for good, run `macula_ctl raft recover` at a healthy voter: the group continues with \
                                 what that one has"
                .into(),
            Self::Stranger => format!(
                "This node is not a member of the realm's group, and uses it as a client. To let it vote there, without its old data, \
                 {move_away}"
            ),
            Self::OtherRealms => format!(
                "The same files hold groups of other realms, so the node does not replace them by itself. To let it vote again, \
                 {move_away}: what only this node has, of any realm, is lost then"
            ),
            Self::Store(cause) => format!("A new store cannot be created: {cause}"),
        }
    }
}
