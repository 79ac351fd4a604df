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

    /// Commits a no-op, so that all earlier proposals have been applied.
    async fn apply_pending(&self) -> Result<(), GroupError> {
        self.commit(&Command::Expire { sessions: Vec::new() }).await.map(drop)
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

    /// Returns the refusal of a request that exceeds the share of `site`.
    pub(crate) fn exceeded_share(&self, site: NodeId, request: &Request) -> Option<Refusal> {
        let free_bytes = self.log_entries.store.free_bytes();
        self.with_objects(|objects| objects.exceeded_share(site, request, free_bytes))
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
