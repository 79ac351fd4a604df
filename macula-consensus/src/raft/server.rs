//! The server side of Raft's RPCs.

use bytes::{Bytes, BytesMut};
use macula_proto::{Frame, FrameKind, NodeId, decode, wire};
use macula_transport::{StreamRx, StreamTx};
use openraft::raft::{
    AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest,
};
use openraft::type_config::alias::SnapshotOf;

use super::candidacy::{self, Contact};
use super::codec::{
    CodecError, ballot_in, ballot_out, entries_in, group_of, image_in, position_in, position_out, voter_in,
};
use super::error::{IMAGE_BYTES_MAX, ServeError};
use super::follower_offset;
use super::group::Group;
use super::state::Image;
use super::types::{Ballot, Position, Types};
use crate::objects::LogId;
use crate::{GroupId, LogStore};

/// The header prefix shared by the first frames of all Raft streams.
#[derive(Clone, PartialEq, prost::Message)]
struct Addressed {
    #[prost(fixed64, tag = "1")]
    group_high: u64,
    #[prost(fixed64, tag = "2")]
    group_low: u64,
}

/// Decodes a ballot and checks that it belongs to the sender.
fn own_ballot(from: NodeId, ballot: Option<wire::RaftBallot>) -> Result<Ballot, ServeError> {
    let ballot = ballot_in(ballot)?;
    let claimed = ballot.leader_id.voted_for.node;
    if claimed == from { Ok(ballot) } else { Err(ServeError::Impostor { peer: from, claimed }) }
}

fn outcome_out(
    outcome: wire::RaftOutcome,
    last: Option<Position>,
    ballot: Option<Ballot>,
) -> wire::RaftAppended {
    let last = last.as_ref().map(position_out);
    let ballot = ballot.as_ref().map(ballot_out);
    wire::RaftAppended { outcome: outcome.into(), last, ballot, ..Default::default() }
}

impl<S: LogStore> Group<S> {
    /// Returns the group that a stream's first frame addresses, or `None` if it is not a Raft frame.
    pub fn addressed_by(first: &Frame) -> Option<GroupId> {
        let (FrameKind::RAFT_APPEND
        | FrameKind::RAFT_VOTE
        | FrameKind::RAFT_SNAPSHOT
        | FrameKind::RAFT_TRANSFER
        | FrameKind::RAFT_HELD) = first.kind()
        else {
            return None;
        };
        let Addressed { group_high, group_low } = first.header().ok()?;
        Some(group_of(group_high, group_low))
    }

    #[deprecated(since = "0.2.0", note = "use `addressed_by`")]
    #[doc(hidden)]
    pub fn asked(first: &Frame) -> Option<GroupId> {
        Self::addressed_by(first)
    }

    /// Records contact from the leader if `first` is an append, before the stream is served.
    pub(crate) fn hear(&self, from: NodeId, first: &Frame) {
        if first.kind() == FrameKind::RAFT_APPEND
            && let Ok(wire::RaftAppend { ballot, .. }) = first.header()
            && let Ok(ballot) = own_ballot(from, ballot)
        {
            self.election_state.note(&self.raft, &ballot, Contact::Append);
        }
    }

    /// Serves a stream that another member opened with one of Raft's frames.
    pub async fn serve(&self, from: NodeId, first: Frame, mut tx: impl StreamTx, mut rx: impl StreamRx) {
        let kind = first.kind();
        let served = tokio::select! {
            biased;
            () = self.ending.cancelled() => Err(ServeError::Stopped("shutting down".into())),
            served = self.serve_stream(from, first, &mut tx, &mut rx) => served,
        };
        if let Err(cause) = served {
            tracing::debug!(peer = %from, %kind, %cause, "Raft stream ended early");
            tx.reset(cause.code());
            rx.stop(cause.code());
            if self.is_contradicted() {
                Box::pin(self.stop()).await;
            }
        }
    }

    async fn serve_stream(
        &self,
        from: NodeId,
        first: Frame,
        tx: &mut impl StreamTx,
        rx: &mut impl StreamRx,
    ) -> Result<(), ServeError> {
        let answer = match first.kind() {
            FrameKind::RAFT_APPEND => return self.take_appends(from, first, tx, rx).await,
            FrameKind::RAFT_HELD => {
                let storage = self.me().storage;
                return follower_offset::serve(&self.log_entries, &self.view, storage, first, tx, rx).await;
            }
            FrameKind::RAFT_VOTE => {
                Frame::new(FrameKind::RAFT_VOTED, &self.vote(from, &first).await?, Bytes::new())?
            }
            FrameKind::RAFT_SNAPSHOT => {
                let taken = self.take_image(from, &first, rx).await?;
                Frame::new(FrameKind::RAFT_APPENDED, &taken, Bytes::new())?
            }
            FrameKind::RAFT_TRANSFER => {
                let accepted = self.on_transfer(from, &first).await?;
                Frame::new(FrameKind::RAFT_APPENDED, &accepted, Bytes::new())?
            }
            other => return Err(ServeError::Misplaced(other)),
        };
        tx.send(answer).await?;
        Ok(tx.finish()?)
    }

    /// Rejects messages addressed to an earlier store of this node, because the current store lacks the
    /// entries that the earlier one acknowledged.
    fn check_storage_id(&self, storage: u64) -> Result<(), ServeError> {
        if storage == self.me().storage { Ok(()) } else { Err(ServeError::OtherStore(storage)) }
    }

    /// Rejects a leader whose log conflicts with a committed entry.
    fn check_no_conflict(
        &self,
        ballot: &Ballot,
        sent: impl Iterator<Item = Position>,
    ) -> Result<(), ServeError> {
        if self.log.contradicts(ballot, sent)? { Err(ServeError::Contradicted) } else { Ok(()) }
    }

    /// Handles appends until the stream ends or one is rejected.
    async fn take_appends(
        &self,
        from: NodeId,
        first: Frame,
        tx: &mut impl StreamTx,
        rx: &mut impl StreamRx,
    ) -> Result<(), ServeError> {
        let mut next = Some(first);
        while let Some(frame) = next {
            if frame.kind() != FrameKind::RAFT_APPEND {
                return Err(ServeError::Misplaced(frame.kind()));
            }
            let header: wire::RaftAppend = frame.header()?;
            self.check_storage_id(header.storage)?;
            let vote = own_ballot(from, header.ballot)?;
            let before = header.before.map(position_in);
            let entries = entries_in(frame.into_payload())?;
            let contact = if header.quiet { Contact::QuietAppend } else { Contact::Append };
            self.election_state.note(&self.raft, &vote, contact);
            let sent = || before.into_iter().chain(entries.iter().map(|entry| entry.log_id));
            self.check_no_conflict(&vote, sent())?;
            if !entries.is_empty() {
                self.log_entries.store.room().await;
            }
            let leader_commit = header.committed.map(position_in);
            let request = AppendEntriesRequest { vote, prev_log_id: before, entries, leader_commit };
            let taken = self.raft.append_entries(request).await?;
            let (outcome, last, ballot) = match taken {
                Ok(last) => (wire::RaftOutcome::Matched, last, None),
                Err(AppendError::Conflict { log_id, .. }) => {
                    (wire::RaftOutcome::Conflict, Some(log_id), None)
                }
                Err(AppendError::HigherVote(ballot)) => (wire::RaftOutcome::HigherBallot, None, Some(ballot)),
            };
            let full = self.log_entries.store.is_disk_full();
            let quiet = header.quiet && outcome == wire::RaftOutcome::Matched;
            let answer = wire::RaftAppended {
                full,
                supports_quiet: true,
                quiet,
                ..outcome_out(outcome, last, ballot)
            };
            tx.send(Frame::new(FrameKind::RAFT_APPENDED, &answer, Bytes::new())?).await?;
            next = if outcome == wire::RaftOutcome::Matched { rx.recv().await? } else { None };
        }
        Ok(tx.finish()?)
    }

    async fn vote(&self, from: NodeId, frame: &Frame) -> Result<wire::RaftVoteAnswer, ServeError> {
        let mut header: wire::RaftVoteRequest = frame.header()?;
        self.check_storage_id(header.storage)?;
        let request = VoteRequest::new(own_ballot(from, header.ballot.take())?, header.last.map(position_in));
        let answer = candidacy::vote(&self.raft, &self.election_state, request, &header).await?;
        Ok(wire::RaftVoteAnswer {
            ballot: Some(ballot_out(&answer.vote)),
            granted: answer.vote_granted,
            last: answer.last_log_id.as_ref().map(position_out),
        })
    }

    /// Handles a leadership transfer to this or another member.
    async fn on_transfer(&self, from: NodeId, frame: &Frame) -> Result<wire::RaftAppended, ServeError> {
        let header: wire::RaftTransfer = frame.header()?;
        let leader = own_ballot(from, header.ballot)?;
        let to = voter_in(header.to)?;
        self.election_state.note(&self.raft, &leader, Contact::Transfer);
        self.check_storage_id(to.storage)?;
        let request = TransferLeaderRequest::new(leader, to, header.last.map(position_in));
        Ok(match self.raft.handle_transfer_leader(request).await? {
            Ok(()) => outcome_out(wire::RaftOutcome::Matched, None, None),
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                outcome_out(wire::RaftOutcome::HigherBallot, None, Some(actual))
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                outcome_out(wire::RaftOutcome::NotReady, actual, None)
            }
        })
    }

    /// Receives a snapshot. Application log entries go straight to disk, and the objects are installed once
    /// they have been received in full.
    async fn take_image(
        &self,
        from: NodeId,
        first: &Frame,
        rx: &mut impl StreamRx,
    ) -> Result<wire::RaftAppended, ServeError> {
        let header: wire::RaftSnapshot = first.header()?;
        self.check_storage_id(header.storage)?;
        let ballot = own_ballot(from, header.ballot)?;
        let mut image = BytesMut::new();
        while let Some(frame) = rx.recv().await? {
            if frame.kind() != FrameKind::RAFT_SNAPSHOT_PART {
                return Err(ServeError::Misplaced(frame.kind()));
            }
            let part: wire::RaftSnapshotPart = frame.header()?;
            if part.log.is_some() {
                let log = LogId::from_wire(part.log);
                self.log_entries.take(log, part.offset, frame.into_payload()).await?;
                continue;
            }
            if image.len() + frame.payload().len() > IMAGE_BYTES_MAX {
                return Err(ServeError::TooLarge);
            }
            image.extend_from_slice(frame.payload());
        }
        let image: wire::RaftImage = decode(image.freeze()).map_err(CodecError::from)?;
        let (meta, objects) = image_in(image)?;
        self.check_no_conflict(&ballot, meta.last_log_id.into_iter())?;
        let snapshot = SnapshotOf::<Types, Image> { meta, snapshot: Image(objects) };
        let taken = self.raft.install_full_snapshot(ballot, snapshot).await?;
        Ok(outcome_out(wire::RaftOutcome::Matched, None, Some(taken.vote)))
    }
}
