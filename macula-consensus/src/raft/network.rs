//! The client side of Raft's RPCs, over mesh streams.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt as _};
use macula_proto::{Frame, FrameKind, wire};
use macula_transport::{StreamRx, StreamTx, Transport};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use prost::Message as _;

use super::appends::Appends;
use super::codec::{
    CodecError, ballot_in, ballot_out, entries_out, group_parts, image_out, position_in, position_out,
    voter_out,
};
use super::link::{Link, LocalMember, Rpc, broken, over};
use super::state::{Image, store_write};
use super::types::{Ballot, Types, VoterId};
use super::{follower_offset, pace};
use crate::objects::{LogId, rules_write};
use crate::{LogStore, Write};

/// Timeout for a follower's response to an append.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a vote or leadership transfer. A slow disk may need a second to finish its current write, and
/// another to write the vote.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(4);

/// Time without progress after which a snapshot transfer is restarted. Allows for a slow disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for installing a received snapshot, which is a single large write.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Size of a snapshot chunk, in bytes.
const PART_BYTES: usize = 256 * 1024;

/// Creates a [`Link`] for each other member.
pub(crate) struct Links<T, S>(pub(crate) Arc<LocalMember<T, S>>);

impl<T: Transport, S: LogStore> RaftNetworkFactory<Types> for Links<T, S> {
    type Network = Link<T, S>;

    async fn new_client(&mut self, target: VoterId, _node: &openraft::EmptyNode) -> Link<T, S> {
        Link { local: self.0.clone(), to: target, is_heartbeat: false, appends: Mutex::default() }
    }

    async fn new_heartbeat_client(&mut self, target: VoterId, node: &openraft::EmptyNode) -> Link<T, S> {
        Link { is_heartbeat: true, ..self.new_client(target, node).await }
    }
}

fn unreachable(cause: impl std::error::Error + 'static) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&cause))
}

/// Builds a frame without a payload.
fn frame(kind: FrameKind, header: &impl prost::Message) -> Rpc<Frame> {
    Frame::new(kind, header, Bytes::new()).map_err(broken)
}

impl<T: Transport, S: LogStore> Link<T, S> {
    /// Returns the timeout for an append. A heartbeat gives up early, because the next one waits for it and
    /// must arrive before the follower campaigns.
    pub(super) fn append_timeout(&self) -> Duration {
        if self.is_heartbeat { self.local.election_state.timing().election_timeout } else { APPEND_TIMEOUT }
    }

    pub(super) async fn open(&self, first: Frame) -> Rpc<(T::Tx, T::Rx)> {
        self.local.transport.stream(self.to.node, first).await.map_err(unreachable)
    }

    /// Returns whether this follower gets appends without delay. See [`pace`].
    pub(super) fn is_first(&self) -> bool {
        let Some(metrics) = self.local.metrics.get() else { return true };
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        metrics.replication.as_ref().is_none_or(|has| pace::is_first(self.to, self.local.me, members, has))
    }

    /// Fails if the follower may no longer receive the log.
    fn check_recipient(&self) -> Rpc<()> {
        let voters: Vec<VoterId> = match self.local.metrics.get() {
            Some(metrics) => metrics.borrow_watched().membership_config.membership().voter_ids().collect(),
            None => Vec::new(),
        };
        if (self.local.recipients)(self.to.node, &voters) {
            return Ok(());
        }
        Err(unreachable(io::Error::from(io::ErrorKind::PermissionDenied)))
    }

    /// Sends one frame and waits for the response.
    async fn call(&self, action: RPCTypes, frame: Frame, timeout: Duration) -> Rpc<Frame> {
        let asking = async {
            let (mut tx, mut rx) = self.open(frame).await?;
            tx.finish().map_err(broken)?;
            rx.recv().await.map_err(broken)?.ok_or_else(over)
        };
        let answer = tokio::time::timeout(timeout, asking).await;
        answer.unwrap_or_else(|_| Err(self.timed_out(action, timeout)))
    }

    pub(super) fn append_frame(&self, request: &AppendEntriesRequest<Types>) -> Rpc<Frame> {
        self.check_recipient()?;
        let (group_high, group_low) = group_parts(self.local.group);
        let header = wire::RaftAppend {
            group_high,
            group_low,
            ballot: Some(ballot_out(&request.vote)),
            before: request.prev_log_id.as_ref().map(position_out),
            committed: request.leader_commit.as_ref().map(position_out),
            storage: self.to.storage,
            quiet: self.local.election_state.with_quiet(|quiet| quiet.is_announced()),
        };
        Frame::new(FrameKind::RAFT_APPEND, &header, entries_out(&request.entries)).map_err(broken)
    }

    /// Decodes a follower's response to an append.
    pub(super) fn appended(&self, frame: &Frame) -> Rpc<AppendResult<Types>> {
        let answer: wire::RaftAppended = frame.header().map_err(broken)?;
        self.local.election_state.note_disk(self.to, answer.full);
        self.local.election_state.with_quiet(|quiet| quiet.on_answer(self.to, &answer));
        let last = answer.last.map(position_in);
        match answer.outcome() {
            wire::RaftOutcome::Matched => Ok(Ok(last)),
            wire::RaftOutcome::Conflict => {
                let at = last.ok_or_else(|| broken(CodecError::Missing("last")))?;
                Ok(Err(AppendError::Conflict { log_id: at, hint: None }))
            }
            wire::RaftOutcome::HigherBallot => {
                Ok(Err(AppendError::HigherVote(ballot_in(answer.ballot).map_err(broken)?)))
            }
            wire::RaftOutcome::NotReady | wire::RaftOutcome::Unspecified => {
                Err(broken(CodecError::Payload("invalid outcome for an append")))
            }
        }
    }

    async fn request_vote(&self, request: VoteRequest<Types>, trial: bool) -> Rpc<VoteResponse<Types>> {
        let (group_high, group_low) = group_parts(self.local.group);
        let header = wire::RaftVoteRequest {
            group_high,
            group_low,
            ballot: Some(ballot_out(&request.vote)),
            last: request.last_log_id.as_ref().map(position_out),
            transfer: request.leadership_transfer_from.is_some(),
            trial,
            storage: self.to.storage,
        };
        let answer = self.call(RPCTypes::Vote, frame(FrameKind::RAFT_VOTE, &header)?, VOTE_TIMEOUT).await?;
        let election_state = &self.local.election_state;
        election_state.note_voter(self.to);
        let answer: wire::RaftVoteAnswer = answer.header().map_err(broken)?;
        Ok(VoteResponse {
            vote: ballot_in(answer.ballot).map_err(broken)?,
            vote_granted: answer.granted && election_state.may_lead(request.last_log_id),
            last_log_id: answer.last.map(position_in),
        })
    }

    async fn send_image(&self, ballot: &Ballot, snapshot: SnapshotOf<Types, Image>) -> Rpc<Frame> {
        let LocalMember { group, transport, .. } = &*self.local;
        let (group_high, group_low) = group_parts(*group);
        let header = wire::RaftSnapshot {
            group_high,
            group_low,
            ballot: Some(ballot_out(ballot)),
            storage: self.to.storage,
        };
        let (mut tx, mut rx) = self.open(frame(FrameKind::RAFT_SNAPSHOT, &header)?).await?;
        let objects = snapshot.snapshot.objects().map_err(broken)?;
        let mut answers = true;
        for log in objects.logs(None, usize::MAX) {
            // The follower needs a shared log's rules to compress the entries as they arrive.
            if let Some(rules) = objects.share_rules(log.id)
                && let Write::LogPut { entry, .. } = store_write(&rules_write(log.id, &rules))
            {
                let header = wire::RaftSnapshotPart { log: Some(log.id.of_rules().to_wire()), offset: 0 };
                self.send_part(&mut tx, &header, entry).await?;
            }
            let mut held = None;
            if answers && log.bytes >= follower_offset::ASKED_BYTES_MIN {
                held = follower_offset::fetch(transport, *group, self.to, &log).await;
                answers = held.is_some();
            }
            self.send_log(&mut tx, log.id, held.unwrap_or(log.first.0), log.next.0).await?;
        }
        let mut image = Bytes::from(image_out(&snapshot.meta, snapshot.snapshot.0).encode_to_vec());
        while !image.is_empty() {
            let part = image.split_to(PART_BYTES.min(image.len()));
            self.send_part(&mut tx, &wire::RaftSnapshotPart::default(), part).await?;
        }
        tx.finish().map_err(broken)?;
        match tokio::time::timeout(INSTALL_TIMEOUT, rx.recv()).await {
            Ok(answer) => answer.map_err(broken)?.ok_or_else(over),
            Err(_) => Err(self.timed_out(RPCTypes::InstallSnapshot, INSTALL_TIMEOUT)),
        }
    }

    async fn send_part(&self, tx: &mut T::Tx, header: &wire::RaftSnapshotPart, payload: Bytes) -> Rpc<()> {
        self.check_recipient()?;
        let frame = Frame::new(FrameKind::RAFT_SNAPSHOT_PART, header, payload).map_err(broken)?;
        match tokio::time::timeout(STALL_TIMEOUT, tx.send(frame)).await {
            Ok(sent) => sent.map_err(broken),
            Err(_) => Err(self.timed_out(RPCTypes::InstallSnapshot, STALL_TIMEOUT)),
        }
    }

    /// Sends the entries of an application log. Skips entries that were trimmed since the snapshot, because
    /// the receiver will apply the same trim.
    async fn send_log(&self, tx: &mut T::Tx, log: LogId, mut next: u64, end: u64) -> Rpc<()> {
        loop {
            let entries = self.local.log_entries.read(log, next, end, PART_BYTES).map_err(broken)?;
            let Some((last, _)) = entries.last() else { return Ok(()) };
            next = last + 1;
            for (offset, entry) in entries {
                let header = wire::RaftSnapshotPart { log: Some(log.to_wire()), offset };
                self.send_part(tx, &header, entry).await?;
            }
        }
    }
}

impl<T: Transport, S: LogStore> RaftNetworkV2<Types> for Link<T, S> {
    type SnapshotData = Image;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let request = futures_util::stream::once(std::future::ready(request));
        let answer = Appends::new(self, request).answers().next().await;
        answer.unwrap_or_else(|| Err(over()))
    }

    fn stream_append<'s, I>(
        &'s mut self,
        requests: I,
        _option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<Types>>>>>
    where
        I: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(std::future::ready(Ok(Appends::new(self, requests).answers())))
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _option: RPCOption) -> Rpc<VoteResponse<Types>> {
        self.request_vote(request, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<Types>> {
        self.request_vote(request, true).await
    }

    async fn full_snapshot(
        &mut self,
        ballot: Ballot,
        snapshot: SnapshotOf<Types, Image>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let frame = tokio::select! {
            frame = self.send_image(&ballot, snapshot) => frame?,
            closed = cancel => return Err(closed.into()),
        };
        let answer: wire::RaftAppended = frame.header().map_err(broken)?;
        Ok(SnapshotResponse::new(ballot_in(answer.ballot).map_err(broken)?))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<Types>> {
        let (group_high, group_low) = group_parts(self.local.group);
        let header = wire::RaftTransfer {
            group_high,
            group_low,
            ballot: Some(ballot_out(request.from_leader())),
            to: Some(voter_out(request.to_node_id())),
            last: request.last_log_id().map(position_out),
        };
        let frame = frame(FrameKind::RAFT_TRANSFER, &header)?;
        let answer = self.call(RPCTypes::TransferLeader, frame, VOTE_TIMEOUT).await?;
        let answer: wire::RaftAppended = answer.header().map_err(broken)?;
        let expected = *request.from_leader();
        Ok(match answer.outcome() {
            wire::RaftOutcome::Matched => Ok(()),
            wire::RaftOutcome::HigherBallot => {
                let actual = ballot_in(answer.ballot).map_err(broken)?;
                Err(TransferLeaderError::VoteChanged { expected, actual })
            }
            _ => Err(TransferLeaderError::LogNotFlushed {
                expected: request.last_log_id().copied(),
                actual: answer.last.map(position_in),
            }),
        })
    }
}
