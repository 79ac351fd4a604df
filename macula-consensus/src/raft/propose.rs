//! Proposes commands, and refuses appends that have no space or an unknown fencing token.
//!
//! ```text
//! command ── such an append ──▶ refused, unless it is a duplicate
//!    └── otherwise ──▶ committed ──▶ applied ──▶ answered
//! ```

use macula_proto::NodeId;

use super::error::GroupError;
use super::group::Group;
use super::network::APPEND_TIMEOUT;
use super::types::{Proposal, VoterId};
use crate::LogStore;
use crate::objects::{Answer, Command, Refusal, Request};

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
            if request.growing_log().is_some() && self.lacks_room() {
                return self.refuse_entries(*by, request, Refusal::DiskFull).await;
            }
            match request {
                Request::OpenWriter { log, nonce } if self.leader() == Some(self.me()) => {
                    if let Some(opened) =
                        self.with_objects(|objects| objects.reopened_writer(*by, log, *nonce))
                    {
                        return Ok(opened);
                    }
                }
                Request::AppendFenced { log, token, .. }
                    if self.with_objects(|objects| objects.admit_token(log, *token)) != Ok(*token) =>
                {
                    return Box::pin(self.propose_with_doubtful_token(command.clone())).await;
                }
                _ => {}
            }
        }
        self.commit(command).await
    }

    async fn commit(&self, command: &Command) -> Result<Answer, GroupError> {
        let written = self.raft.client_write(Proposal(command.encode().into())).await?;
        written.data.ok_or_else(|| GroupError::Stopped("the command produced no answer".into()))
    }

    /// Waits until all earlier proposals have been applied, and writes nothing.
    async fn apply_pending(&self) -> Result<(), GroupError> {
        self.next_round(true).await?;
        // The engine handles this after the proposals in its queue, which its metrics may not show yet.
        let last = self.raft.with_raft_state(|state| state.log_ids.last().map(|last| last.index)).await?;
        let applied = self.wait_until(APPEND_TIMEOUT, |status| status.applied >= last).await;
        applied.map(drop).ok_or(GroupError::NoQuorum)
    }

    /// Checks an append's token again on the latest state, since a follower can apply a grant before the leader does.
    async fn propose_with_doubtful_token(&self, mut command: Command) -> Result<Answer, GroupError> {
        self.apply_pending().await?;
        if let Command::Asked { by, request, .. } = &mut command
            && let Request::AppendFenced { log, token, .. } = request
        {
            match self.with_objects(|objects| objects.admit_token(log, *token)) {
                Ok(admitted) => *token = admitted,
                Err(refusal) => return self.refuse_entries(*by, request, refusal).await,
            }
        }
        self.commit(&command).await
    }

    /// Answers with `refusal`, unless the request is a retry of an append that succeeded.
    pub(crate) async fn refuse_entries(
        &self,
        by: NodeId,
        request: &Request,
        refusal: Refusal,
    ) -> Result<Answer, GroupError> {
        if let Request::Append { log, writer, sequence, .. }
        | Request::AppendFenced { log, writer, sequence, .. } = request
        {
            self.apply_pending().await?;
            if let Some(appended) = self.with_objects(|objects| objects.appended(by, log, *writer, *sequence))
            {
                return Ok(appended);
            }
        }
        Ok(refusal.into())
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
