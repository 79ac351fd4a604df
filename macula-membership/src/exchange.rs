//! Stream I/O for both sides of an anti-entropy sync.
//!
//! Each side sends its next step only after it has read the peer's step in full. This prevents a deadlock in
//! which both block on full flow-control windows.

use std::time::Duration;

use macula_proto::{Frame, NodeId};
use macula_transport::{StreamRx, StreamTx, Target, Transport};

use crate::metrics::Refused;
use crate::shared::Shared;
use crate::{CodecError, Decoded, SyncError, SyncMessage};

/// Maximum number of sync attempts with a seed that is reachable but overloaded.
const JOIN_ATTEMPTS: u32 = 4;

/// Maximum time that a sync with one seed waits for a sync with another seed to finish.
const JOIN_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of frames read per step. Each frame lists up to 1,000 members.
const PAGES_MAX: usize = 1_100;

/// Runs a sync with `peer` as the initiator.
pub(crate) async fn initiate<T: Transport>(shared: &Shared<T>, peer: NodeId) -> Result<(), SyncError> {
    let timeout = shared.config.stream_timeout;
    let talk = async {
        let (first, mut assumed) = shared.with_machine(|machine, _, _| machine.open_sync());
        let (mut tx, mut rx) = shared.transport.stream(peer, first.to_frame()?).await?;
        let step = |message: &SyncMessage| {
            assumed.on_reply(message);
            matches!(message, SyncMessage::Digest { .. })
        };
        let exchange = merge_step(shared, peer, &mut rx, None, step).await?;
        send_all(&mut tx, &exchange).await?;
        tx.finish()?;
        let step = |message: &SyncMessage| matches!(message, SyncMessage::Supply { .. });
        merge_step(shared, peer, &mut rx, None, step).await?;
        shared.with_machine(|machine, now, out| machine.close_sync(now, peer, assumed, out));
        Ok(())
    };
    tokio::time::timeout(timeout, talk).await.map_err(|_| SyncError::TimedOut(timeout))?
}

/// Responds to a sync that `peer` started with the frame `first`.
pub(crate) async fn respond<T: Transport>(
    shared: &Shared<T>,
    peer: NodeId,
    first: &Frame,
    tx: &mut T::Tx,
    rx: &mut T::Rx,
) -> Result<(), SyncError> {
    let step = |message: &SyncMessage| matches!(message, SyncMessage::Buckets(_));
    let digest = merge_step(shared, peer, rx, Some(first), step).await?;
    send_all(tx, &digest).await?;
    let step = |message: &SyncMessage| matches!(message, SyncMessage::Exchange { .. });
    let supply = merge_step(shared, peer, rx, None, step).await?;
    send_all(tx, &supply).await?;
    tx.finish()?;
    Ok(())
}

/// Passes all frames of one step to the state machine and returns its replies.
async fn merge_step<T: Transport>(
    shared: &Shared<T>,
    peer: NodeId,
    rx: &mut impl StreamRx,
    first: Option<&Frame>,
    mut belongs: impl FnMut(&SyncMessage) -> bool,
) -> Result<Vec<SyncMessage>, SyncError> {
    let mut replies = Vec::new();
    read_step(rx, first, |Decoded { message, refused }| {
        (0..refused).for_each(|_| shared.metrics.refuse(Refused::Garbage));
        let belongs = belongs(&message);
        if belongs {
            shared.with_machine(|machine, now, out| machine.on_sync(now, peer, &message, &mut replies, out));
        }
        belongs
    })
    .await?;
    Ok(replies)
}

/// Reads all frames of one step, starting with `first` if it has already arrived. `take` consumes each
/// message and returns `false` if it is not valid for this step.
pub(crate) async fn read_step(
    rx: &mut impl StreamRx,
    mut first: Option<&Frame>,
    mut take: impl FnMut(Decoded<SyncMessage>) -> bool,
) -> Result<(), SyncError> {
    for _ in 0..PAGES_MAX {
        let decoded = match first.take() {
            Some(frame) => SyncMessage::from_frame(frame)?,
            None => SyncMessage::from_frame(&rx.recv().await?.ok_or(SyncError::Incomplete)?)?,
        };
        let is_last = decoded.message.is_last();
        if !take(decoded) {
            break;
        }
        if is_last {
            return Ok(());
        }
        // Verifying the signatures of one page can take 20 ms.
        tokio::task::yield_now().await;
    }
    Err(CodecError::Sync.into())
}

pub(crate) async fn send_all(tx: &mut impl StreamTx, messages: &[SyncMessage]) -> Result<(), SyncError> {
    for message in messages {
        tx.send(message.to_frame()?).await?;
    }
    Ok(())
}

/// Connects to a seed and syncs with it. Waits up to a second for a sync with another seed, and retries if
/// the seed is overloaded.
pub(crate) async fn join_through<T: Transport>(shared: &Shared<T>, seed: Target) -> Result<(), SyncError> {
    let timeout = shared.config.stream_timeout;
    let connect = tokio::time::timeout(timeout, shared.transport.connect(seed));
    let peer = connect.await.map_err(|_| SyncError::TimedOut(timeout))??;
    let _permit = tokio::time::timeout(JOIN_LOCK_TIMEOUT, shared.joining.lock()).await;
    let mut pause = Duration::from_millis(250);
    for _ in 1..JOIN_ATTEMPTS {
        match initiate(shared, peer.id).await {
            Err(SyncError::Stream(_)) => tokio::time::sleep(pause).await,
            outcome => return outcome,
        }
        pause *= 2;
    }
    initiate(shared, peer.id).await
}
