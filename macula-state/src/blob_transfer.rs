//! The protocol that transfers blobs, with one stream per request.
//!
//! ```text
//!   get   request ──▶  ◀── Progress, Ready, chunks
//!   put   request ──▶  ◀── Progress, Ready     chunks ──▶  ◀── Progress for each, Stored
//! ```
//!
//! A refusal takes the place of `Ready` or `Stored`. A node that already has the blob, or a newer value, answers
//! a put with `Stored` right away. Timeouts apply to each frame, so a slow link can take as long as it needs.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{Frame, FrameKind, NodeId, Realm};
use macula_transport::tasks::spawn_blocking;
use macula_transport::{FairLimiter, ResetCode, StreamRx, StreamTx, Target, Transport};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::blob_index::BlobRecord;
use super::blobs::BLOB_BYTES_MAX;
use super::codec::{Decode as _, Encode as _, Reader};
use super::message::Message;
use super::object::ObjectId;
use super::sealed::{SEAL_TIMEOUT, Written};
use super::service::{RealmState, SharedState};
use crate::blob_store::BlobRef;

const CHUNK_BYTES: usize = 32 << 10;

/// How long a transfer waits for the peer's next frame.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a transfer waits for the peer's receive window, which opens in large steps.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of requests served at once, in total and per peer. Further streams are reset.
const REQUESTS_MAX: usize = 512;
const REQUESTS_PER_PEER_MAX: usize = 128;

/// Maximum total size of the blobs that are in memory for peers' requests. Further requests wait.
const BUFFERED_BYTES_MAX: usize = 4 * BLOB_BYTES_MAX;

/// The first byte of a request.
const GET: u8 = 0;
const PUT: u8 = 1;

/// The only byte of a reply. See [`TransferError`] for the refusals.
const PROGRESS: u8 = 0;
const READY: u8 = 1;
const STORED: u8 = 2;

/// The reason why a transfer failed. The first three are sent as replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferError {
    /// The blob does not exist, is invalid or is forbidden, or the disk failed.
    Refused = 3,
    /// The receiver has no room.
    Full = 4,
    /// The receiver is departing.
    Leaving = 5,
    /// The peer did not answer, or violated the protocol.
    Unreachable = 6,
}

impl TransferError {
    const fn of_reply(reply: u8) -> Self {
        match reply {
            3 => Self::Refused,
            4 => Self::Full,
            5 => Self::Leaving,
            _ => Self::Unreachable,
        }
    }
}

type Result<T> = std::result::Result<T, TransferError>;

/// Limits on the requests that peers make.
pub(super) struct TransferLimits {
    requests: FairLimiter,
    buffered: Semaphore,
}

impl Default for TransferLimits {
    fn default() -> Self {
        Self {
            requests: FairLimiter::new(REQUESTS_MAX, REQUESTS_PER_PEER_MAX),
            buffered: Semaphore::new(BUFFERED_BYTES_MAX),
        }
    }
}

impl TransferLimits {
    async fn reserve(&self, blob: BlobRef) -> Result<SemaphorePermit<'_>> {
        let permit = timeout(RECEIVE_TIMEOUT, self.buffered.acquire_many(blob.bytes as u32)).await;
        permit.ok().and_then(std::result::Result::ok).ok_or(TransferError::Unreachable)
    }
}

/// A peer's decoded request.
struct Request {
    from: NodeId,
    realm: Realm,
    operation: u8,
    record: BlobRecord,
}

impl<T: Transport> SharedState<T> {
    /// Downloads and verifies a blob.
    pub(super) async fn get_blob(&self, node: NodeId, realm: &Realm, record: &BlobRecord) -> Result<Bytes> {
        let (_tx, mut rx) = self.request(node, realm, GET, record).await?;
        match next_reply(&mut rx, 0).await? {
            READY => receive_content(&mut rx, None::<&mut T::Tx>, record.blob).await,
            reply => Err(TransferError::of_reply(reply)),
        }
    }

    /// Offers a blob and its value to a peer, and waits until it has stored them. Without `content`, the blob is
    /// read from the local store if the peer needs it.
    pub(super) async fn put_blob(
        &self,
        node: NodeId,
        realm: &Realm,
        record: &BlobRecord,
        content: Option<Bytes>,
    ) -> Result<()> {
        self.may_share(node, realm, &record.id).map_err(|_| TransferError::Refused)?;
        let (mut tx, mut rx) = self.request(node, realm, PUT, record).await?;
        let mut reply = next_reply(&mut rx, 0).await?;
        if reply == READY {
            let content = match content {
                Some(content) => content,
                None => self.read_blob(realm, record).await?,
            };
            let chunks = content.len().div_ceil(CHUNK_BYTES);
            reply = tokio::try_join!(send_content(&mut tx, content), next_reply(&mut rx, chunks))?.1;
        }
        if reply == STORED { Ok(()) } else { Err(TransferError::of_reply(reply)) }
    }

    /// Sends a request, and waits for the peer to confirm its receipt.
    async fn request(
        &self,
        node: NodeId,
        realm: &Realm,
        operation: u8,
        record: &BlobRecord,
    ) -> Result<(T::Tx, T::Rx)> {
        let transport = &self.inner.transport;
        if transport.silent_for(&node).is_some() {
            return Err(TransferError::Unreachable);
        }
        let mut payload = Vec::new();
        Bytes::from(realm.to_wire()).encode(&mut payload);
        payload.push(operation);
        record.id.encode(&mut payload);
        record.value.encode(&mut payload);
        let first = frame(payload.into())?;
        let open = async {
            let peer = transport.connect(Target::Id(node)).await.ok()?;
            self.note_release(&peer);
            let (tx, mut rx) = transport.stream(node, first).await.ok()?;
            receive(&mut rx).await.ok()?;
            Some((tx, rx))
        };
        timeout(SEAL_TIMEOUT, open).await.ok().flatten().ok_or(TransferError::Unreachable)
    }

    async fn read_blob(&self, realm: &Realm, record: &BlobRecord) -> Result<Bytes> {
        let realm_state = self.realm_state(realm).map_err(|_| TransferError::Refused)?;
        self.blob_store(realm_state, record).read(record.key, record.blob).await.ok_or(TransferError::Refused)
    }

    /// Serves a stream whose first frame is a [`FrameKind::STATE_BLOB`].
    pub async fn on_stream(&self, from: NodeId, first: Frame, mut tx: T::Tx, mut rx: T::Rx) {
        let Some(_permit) = self.inner.transfers.requests.begin(from) else {
            tx.reset(ResetCode::OVERLOADED);
            return rx.stop(ResetCode::OVERLOADED);
        };
        let Some(request) = self.decode_request(from, &first) else {
            self.inner.metrics.refused.inc();
            tx.reset(ResetCode::PROTOCOL);
            return rx.stop(ResetCode::PROTOCOL);
        };
        match self.serve_request(&request, &mut tx, &mut rx).await {
            Ok(()) => {}
            // Dropping the stream resets it.
            Err(TransferError::Unreachable) => return,
            Err(refusal) => _ = send_reply(&mut tx, refusal as u8).await,
        }
        // This fails only if the peer has gone.
        let _ = tx.finish();
    }

    fn decode_request(&self, from: NodeId, first: &Frame) -> Option<Request> {
        let (realm, rest) = Message::realm_of(first).ok()?;
        let mut reader = Reader(rest);
        let operation = reader.byte().ok()?;
        let id = ObjectId::decode(&mut reader).ok()?;
        let value = Bytes::decode(&mut reader).ok()?;
        Some(Request { from, realm, operation, record: self.blob_record(&id.name, value)? })
    }

    async fn serve_request(&self, request: &Request, tx: &mut T::Tx, rx: &mut T::Rx) -> Result<()> {
        send_reply(tx, PROGRESS).await?;
        match request.operation {
            GET => self.serve_get(request, tx).await,
            PUT => self.serve_put(request, tx, rx).await,
            _ => Err(TransferError::Refused),
        }
    }

    async fn serve_get(&self, request: &Request, tx: &mut T::Tx) -> Result<()> {
        let Request { from, realm, record, .. } = request;
        if let Err(forbidden) = self.may_share(*from, realm, &record.id) {
            self.inner.gate.refused(&forbidden);
            return Err(TransferError::Refused);
        }
        let _buffer = self.inner.transfers.reserve(record.blob).await?;
        let content = self.read_blob(realm, record).await?;
        send_reply(tx, READY).await?;
        send_content(tx, content).await
    }

    async fn serve_put(&self, request: &Request, tx: &mut T::Tx, rx: &mut T::Rx) -> Result<()> {
        let Request { realm, record, .. } = request;
        let realm_state = self.realm_state(realm).map_err(|_| TransferError::Refused)?;
        let proofs = self.inner.proofs.get();
        let written = proofs.and_then(|proofs| proofs.written(realm, &record.id.name, &record.value));
        let written = written.ok_or(TransferError::Refused)?;
        self.update_placement(realm, realm_state);
        let _pin = realm_state.blobs.pin(record.key);
        let is_superseded = realm_state.replica.lock().is_superseded(self.inner.now(), &record.id, written);
        if !is_superseded && !realm_state.blobs.contains(record.key) {
            self.admit_blob(realm_state, record).await?;
            if !realm_state.is_within_share(record, Some(&written.by)) {
                return Err(TransferError::Full);
            }
            let _buffer = self.inner.transfers.reserve(record.blob).await?;
            send_reply(tx, READY).await?;
            let content = receive_content(rx, Some(&mut *tx), record.blob).await?;
            self.store_blob(realm_state, record, content).await.map_err(|error| {
                tracing::warn!(%error, object = %record.id, "failed to store a replica");
                TransferError::Refused
            })?;
        }
        self.apply_record(realm_state, request, written).await?;
        send_reply(tx, STORED).await
    }

    /// Checks that this node stores blobs for other nodes, and has room for this one.
    async fn admit_blob(&self, realm_state: &RealmState, record: &BlobRecord) -> Result<()> {
        {
            let replica = realm_state.replica.lock();
            if replica.handover.is_some() {
                return Err(TransferError::Leaving);
            }
            if !replica.placement.is_live(&replica.me) {
                return Err(TransferError::Refused);
            }
        }
        if self.make_room(realm_state, record).await { Ok(()) } else { Err(TransferError::Full) }
    }

    /// Writes the value of a received blob to its register, and waits until that is on disk.
    async fn apply_record(
        &self,
        realm_state: &RealmState,
        request: &Request,
        written: Written,
    ) -> Result<()> {
        let Request { from, record, .. } = request;
        let change = written.to_change(record.value.clone());
        let save = {
            let mut replica = realm_state.replica.lock();
            let is_accepted = replica.apply_remote(self.inner.now(), *from, &record.id, &change, true);
            is_accepted.then(|| replica.table.last_save())
        };
        realm_state.notify_watchers();
        self.inner.to_send.notify_one();
        self.inner.to_save.notify_one();
        let save = save.ok_or(TransferError::Refused)?;
        if self.inner.store.is_durable() {
            realm_state.until_saved(save).await.map_err(|_| TransferError::Refused)?;
        }
        Ok(())
    }
}

fn frame(payload: Bytes) -> Result<Frame> {
    Frame::new(FrameKind::STATE_BLOB, &(), payload).map_err(|_| TransferError::Refused)
}

async fn send(tx: &mut impl StreamTx, payload: Bytes) -> Result<()> {
    let frame = frame(payload)?;
    match timeout(SEND_TIMEOUT, tx.send(frame)).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(TransferError::Unreachable),
    }
}

async fn send_reply(tx: &mut impl StreamTx, reply: u8) -> Result<()> {
    send(tx, Bytes::from(vec![reply])).await
}

async fn send_content(tx: &mut impl StreamTx, mut content: Bytes) -> Result<()> {
    while !content.is_empty() {
        let chunk = content.split_to(content.len().min(CHUNK_BYTES));
        send(tx, chunk).await?;
    }
    Ok(())
}

/// Returns the payload of the next frame, which is not empty.
async fn receive(rx: &mut impl StreamRx) -> Result<Bytes> {
    match timeout(RECEIVE_TIMEOUT, rx.recv()).await {
        Ok(Ok(Some(frame))) if frame.kind() == FrameKind::STATE_BLOB && !frame.payload().is_empty() => {
            Ok(frame.into_payload())
        }
        _ => Err(TransferError::Unreachable),
    }
}

/// Returns the next reply, skipping up to `progress_max` progress reports.
async fn next_reply(rx: &mut impl StreamRx, progress_max: usize) -> Result<u8> {
    for _ in 0..=progress_max {
        let reply = receive(rx).await?[0];
        if reply != PROGRESS {
            return Ok(reply);
        }
    }
    Err(TransferError::Unreachable)
}

/// Receives and verifies a blob. Reports each chunk on `progress`, if that is given.
async fn receive_content(
    rx: &mut impl StreamRx,
    mut progress: Option<&mut impl StreamTx>,
    blob: BlobRef,
) -> Result<Bytes> {
    let mut content = Vec::with_capacity(blob.bytes);
    while content.len() < blob.bytes {
        let chunk = receive(rx).await?;
        if chunk.len() != CHUNK_BYTES.min(blob.bytes - content.len()) {
            return Err(TransferError::Unreachable);
        }
        content.extend_from_slice(&chunk);
        if let Some(tx) = progress.as_deref_mut() {
            send_reply(tx, PROGRESS).await?;
        }
    }
    let verified =
        spawn_blocking(move || (BlobRef::of(&content) == blob).then(|| Bytes::from(content))).await;
    verified.ok().flatten().ok_or(TransferError::Refused)
}
