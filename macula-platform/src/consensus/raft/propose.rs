//! What goes into a group's log, and what does not while disks are full.
//!
//! ```text
//!   command ── asks for entries, and a majority lacks room ──▶ refused, unless the log has the entries already
//!      └── else ──▶ committed ──▶ applied ──▶ its answer
//! ```

use macula_proto::NodeId;

use super::error::GroupError;
use super::group::Group;
use super::network::APPENDED_MAX;
use super::types::{Proposal, VoterId};
use crate::consensus::LogStore;
use crate::consensus::objects::{Answer, Command, Refusal, Request};

impl<S: LogStore> Group<S> {
    /// Has a command committed and applied, and returns what came of it.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`]: nothing was done. [`GroupError::Unknown`]: nobody knows.
    pub async fn propose(&self, command: &Command) -> Result<Answer, GroupError> {
        // First, since callers lose patience here and ask again: an append that was refused then must not be made later.
        self.log_entries.store.room().await;
        if let Command::Asked { by, request, .. } = command {
            // It is refused in the end, and might be too large to reach the others: then nothing behind it would be committed.
            if let Err(refusal) = request.check() {
                return Ok(refusal.into());
            }
            let is_for_entries = matches!(
                request,
                Request::OpenWriter { .. } | Request::Append { .. } | Request::AppendFenced { .. }
            );
            if is_for_entries && self.lacks_room() {
                return self.refuse_entries(*by, request).await;
            }
        }
        self.commit(command).await
    }

    async fn commit(&self, command: &Command) -> Result<Answer, GroupError> {
        let written = self.raft.client_write(Proposal(command.encode().into())).await?;
        written.data.ok_or_else(|| GroupError::Stopped("a command without an answer".into()))
    }

    /// Says that there is no room for entries, unless the log has them: who got no answer asks again.
    async fn refuse_entries(&self, by: NodeId, request: &Request) -> Result<Answer, GroupError> {
        if let Request::Append { log, writer, sequence, .. }
        | Request::AppendFenced { log, writer, sequence, .. } = request
        {
            // Does nothing. Whatever was proposed before it has been applied by the time it is.
            self.commit(&Command::Expire { sessions: Vec::new() }).await?;
            if let Some(appended) = self.look(|objects| objects.appended(by, log, *writer, *sequence)) {
                return Ok(appended);
            }
        }
        Ok(Refusal::DiskFull.into())
    }

    /// Whether this member leads, and so many disks are full that those with room are no majority: one more entry would take from the others
    /// what they need to read and shorten logs.
    fn lacks_room(&self) -> bool {
        let is_full = self.log_entries.store.is_disk_full();
        let full = self.heard.full();
        if (!is_full && full.is_empty()) || self.leader() != Some(self.me()) {
            return false;
        }
        let voters = self.lead().voters;
        let heard = self.heard();
        let answers =
            |voter: &VoterId| heard.get(voter).is_some_and(|age| age.is_some_and(|age| age < APPENDED_MAX));
        let has_room = |voter: &&VoterId| match **voter == self.me() {
            true => !is_full,
            false => !full.contains(*voter) && answers(voter),
        };
        voters.iter().filter(has_room).count() <= voters.len() / 2
    }
}
