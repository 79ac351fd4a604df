//! Proposes commands, and refuses appends while a majority of the disks is full.
//!
//! ```text
//! command ── an append, and no quorum has space ──▶ refused, unless it is a duplicate
//!    └── otherwise ──▶ committed ──▶ applied ──▶ answered
//! ```

use macula_proto::NodeId;

use super::error::GroupError;
use super::group::Group;
use super::network::APPEND_TIMEOUT;
use super::types::{Proposal, VoterId};
use crate::LogStore;
use crate::objects::{Answer, Command, QueueOperation, Refusal, Request};

impl<S: LogStore> Group<S> {
    /// Commits and applies a command, and returns its answer.
    ///
    /// # Errors
    /// After [`GroupError::NotLeader`] the command had no effect. After [`GroupError::Unknown`] it may have
    /// been applied.
    pub async fn propose(&self, command: &Command) -> Result<Answer, GroupError> {
        // Wait for the write queue before checking for a full disk. A caller may time out during this wait
        // and retry. If the retry is refused, this attempt must not succeed afterwards.
        self.log_entries.store.room().await;
        if let Command::Asked { by, request, .. } = command {
            // Refuse invalid requests early. An oversized one could not be replicated and would block all
            // later commits.
            if let Err(refusal) = request.check() {
                return Ok(refusal.into());
            }
            let is_for_entries = matches!(
                request,
                Request::OpenWriter { .. }
                    | Request::Append { .. }
                    | Request::AppendFenced { .. }
                    | Request::Queue {
                        operation: QueueOperation::Capture { .. } | QueueOperation::DeadLetter { .. },
                        ..
                    }
            );
            if is_for_entries && self.lacks_room() {
                return self.refuse_entries(*by, request).await;
            }
        }
        self.commit(command).await
    }

    async fn commit(&self, command: &Command) -> Result<Answer, GroupError> {
        let written = self.raft.client_write(Proposal(command.encode().into())).await?;
        written.data.ok_or_else(|| GroupError::Stopped("the command produced no answer".into()))
    }

    /// Refuses with `DiskFull`, unless the request is a retry of an append that succeeded.
    async fn refuse_entries(&self, by: NodeId, request: &Request) -> Result<Answer, GroupError> {
        if let Request::Append { log, writer, sequence, .. }
        | Request::AppendFenced { log, writer, sequence, .. } = request
        {
            // Commit a no-op, so that all earlier proposals have been applied.
            self.commit(&Command::Expire { sessions: Vec::new() }).await?;
            if let Some(appended) = self.with_objects(|objects| objects.appended(by, log, *writer, *sequence))
            {
                return Ok(appended);
            }
        }
        Ok(Refusal::DiskFull.into())
    }

    /// Returns whether this member is the leader and too few voters have free disk space to form a quorum.
    /// Further entries would use up the space needed to read and trim logs.
    fn lacks_room(&self) -> bool {
        let is_full = self.log_entries.store.is_disk_full();
        let full = self.election_state.full();
        if (!is_full && full.is_empty()) || self.leader() != Some(self.me()) {
            return false;
        }
        let voters = self.lead().voters;
        let heard = self.heard();
        let answers =
            |voter: &VoterId| heard.get(voter).is_some_and(|age| age.is_some_and(|age| age < APPEND_TIMEOUT));
        let has_room = |voter: &&VoterId| match **voter == self.me() {
            true => !is_full,
            false => !full.contains(*voter) && answers(voter),
        };
        voters.iter().filter(has_room).count() <= voters.len() / 2
    }
}
