//! The two halves of a stream.

use std::fmt;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use macula_proto::{Frame, FrameDecoder, ProtoError, Service};
use quinn::{ReadError, RecvStream, SendStream, StoppedError, VarInt, WriteError};
use tokio_util::sync::CancellationToken;

use super::link::Link;
use crate::batch::COPY_BYTES_MAX;
use crate::metrics::Dropped;
use crate::{FrameBatch, ResetCode, StreamError, StreamRx, StreamTx};

/// The sending half of a QUIC stream.
pub struct QuicTx {
    link: Arc<Link>,
    /// `None` once finished or reset. The link tracks a finished stream until it is acknowledged.
    stream: Option<SendStream>,
    /// Data left over from a cancelled `send`. It must be written first, or the peer would read a partial
    /// frame.
    unwritten: Vec<Bytes>,
    finished: Option<Acknowledgement>,
    open: OpenHalf,
}

/// Resolves when the peer has acknowledged all data or stopped reading.
type Acknowledgement = Pin<Box<dyn Future<Output = Result<Option<VarInt>, StoppedError>> + Send + Sync>>;

/// The receiving half of a QUIC stream. If it is dropped before the stream ends, quinn tells the peer to stop
/// sending with code 0, which is [`ResetCode::CANCELLED`].
#[derive(Debug)]
pub struct QuicRx {
    link: Arc<Link>,
    reader: FrameReader<RecvStream>,
    open: OpenHalf,
}

/// A guard that counts a stream as open until both of its halves have ended.
#[derive(Debug)]
struct OpenStream(Arc<Link>);

impl OpenStream {
    fn new(link: &Arc<Link>) -> Arc<Self> {
        link.metrics.stream_opened();
        tracing::trace!(peer = %link.id.short(), "stream opened");
        Arc::new(Self(link.clone()))
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.metrics.stream_closed();
        tracing::trace!(peer = %self.0.id.short(), "stream closed");
    }
}

/// A guard that counts one half of a stream as open until that half ends.
#[derive(Debug)]
struct OpenHalf(Option<Arc<OpenStream>>);

impl OpenHalf {
    fn new(stream: &Arc<OpenStream>) -> Self {
        stream.0.half_opened();
        Self(Some(stream.clone()))
    }

    fn end(&mut self) {
        if let Some(stream) = self.0.take() {
            stream.0.half_closed();
        }
    }
}

impl Drop for OpenHalf {
    fn drop(&mut self) {
        self.end();
    }
}

impl QuicRx {
    pub(crate) fn reader_mut(&mut self) -> &mut FrameReader<RecvStream> {
        &mut self.reader
    }
}

/// Wraps both halves of a stream, counting them as open until they end.
pub(crate) fn halves(link: &Arc<Link>, tx: SendStream, rx: FrameReader<RecvStream>) -> (QuicTx, QuicRx) {
    let stream = OpenStream::new(link);
    let tx_open = OpenHalf::new(&stream);
    let rx_open = OpenHalf::new(&stream);
    (
        QuicTx { link: link.clone(), stream: Some(tx), unwritten: Vec::new(), finished: None, open: tx_open },
        QuicRx { link: link.clone(), reader: rx, open: rx_open },
    )
}

impl QuicTx {
    async fn write(&mut self) -> Result<(), StreamError> {
        let stream = self.stream.as_mut().ok_or(StreamError::Finished)?;
        self.unwritten.retain(|chunk| !chunk.is_empty());
        // `write_all_chunks` removes the written data from `unwritten`, which makes this cancel-safe.
        stream.write_all_chunks(&mut self.unwritten).await.map_err(write_error)?;
        self.unwritten.clear();
        Ok(())
    }
}

impl StreamTx for QuicTx {
    async fn send(&mut self, frame: Frame) -> Result<(), StreamError> {
        if !self.unwritten.is_empty() {
            self.write().await?;
        }
        self.link.count_sent(&frame);
        if frame.payload().len() < COPY_BYTES_MAX {
            self.unwritten.push(frame.to_bytes());
        } else {
            self.unwritten.extend([frame.head().clone(), frame.into_payload()]);
        }
        self.write().await
    }

    async fn send_batch(&mut self, batch: FrameBatch) -> Result<(), StreamError> {
        if !self.unwritten.is_empty() {
            self.write().await?;
        }
        self.link.touch();
        batch.counts().iter().for_each(|count| self.link.count_sent_many(*count));
        self.unwritten = batch.into_chunks();
        self.write().await
    }

    fn draining(&self) -> CancellationToken {
        self.link.draining.clone()
    }

    fn finish(&mut self) -> Result<(), StreamError> {
        let mut stream = self.stream.take().ok_or(StreamError::Finished)?;
        if self.unwritten.iter().any(|chunk| !chunk.is_empty()) {
            // A send was cancelled partway. Reset the stream, because finishing it would leave a truncated
            // frame.
            let _ = stream.reset(code(ResetCode::CANCELLED));
            return Err(StreamError::Finished);
        }
        let finished = stream.finish();
        self.finished = Some(Box::pin(stream.stopped()));
        finished.map_err(|_| StreamError::Finished)?;
        self.link.retire(stream);
        self.open.end();
        Ok(())
    }

    fn reset(&mut self, reason: ResetCode) {
        // After `finish`, this has no effect and the sent data is still delivered.
        if let Some(mut stream) = self.stream.take() {
            let _ = stream.reset(code(reason));
            self.open.end();
        }
    }

    async fn closed(&mut self) -> Result<(), StreamError> {
        let end = match (&self.stream, &mut self.finished) {
            (Some(stream), _) => stream.stopped().await,
            (None, Some(finished)) => finished.await,
            (None, None) => return Err(StreamError::Finished),
        };
        // A completed future must not be polled again, so replace it with one that repeats the result.
        if self.finished.is_some() {
            let result = end.clone();
            self.finished = Some(Box::pin(async move { result }));
        }
        match end {
            Ok(None) => Ok(()),
            Ok(Some(stopped)) => Err(StreamError::Stopped(reset_code(stopped))),
            Err(_lost) => Err(StreamError::Lost),
        }
    }
}

impl fmt::Debug for QuicTx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicTx(to {})", self.link.id.short())
    }
}

impl Drop for QuicTx {
    fn drop(&mut self) {
        self.reset(ResetCode::CANCELLED);
    }
}

impl StreamRx for QuicRx {
    async fn recv(&mut self) -> Result<Option<Frame>, StreamError> {
        loop {
            let next = match self.reader.buffered() {
                Ok(None) => {
                    let next = self.reader.next().await;
                    // Read the clock once per network read instead of once per frame.
                    self.link.touch();
                    next
                }
                next => next.map_err(FrameReadError::from),
            };
            let Ok(Some(frame)) = next else {
                self.open.end();
                return Ok(next?);
            };
            self.link.count_received_untouched(&frame);
            if frame.kind().service() != Service::Unknown {
                return Ok(Some(frame));
            }
            self.link.metrics.dropped(Dropped::UnknownKind);
        }
    }

    fn expect_many(&mut self) {
        self.reader.widen();
    }

    fn stop(&mut self, reason: ResetCode) {
        let _ = self.reader.source.stop(code(reason));
        self.open.end();
    }
}

impl Drop for QuicRx {
    fn drop(&mut self) {
        self.reader.take_end();
    }
}

/// Decodes frames from a QUIC stream.
#[derive(Debug)]
pub(crate) struct FrameReader<S> {
    pub(crate) source: S,
    decoder: FrameDecoder,
    /// Buffer for reading several chunks at once. Empty until `widen` is called.
    space: Box<[Bytes]>,
    /// The range of `space` that has been read but not decoded.
    filled: Range<usize>,
    /// Maximum number of bytes buffered for an incomplete frame.
    partial_max: usize,
}

/// Maximum number of chunks, roughly one per packet, that a lane reads at once.
const LANE_CHUNKS: usize = 32;

/// Errors from reading a frame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameReadError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Proto(#[from] ProtoError),
}

impl From<FrameReadError> for StreamError {
    fn from(error: FrameReadError) -> Self {
        match error {
            FrameReadError::Proto(error) => Self::Proto(error),
            FrameReadError::Read(ReadError::Reset(code)) => Self::Reset(reset_code(code)),
            FrameReadError::Read(ReadError::ConnectionLost(_) | ReadError::ZeroRttRejected) => Self::Lost,
            FrameReadError::Read(ReadError::ClosedStream | ReadError::IllegalOrderedRead) => Self::Finished,
        }
    }
}

impl FrameReader<RecvStream> {
    pub(crate) fn new(source: RecvStream) -> Self {
        Self::with_partial_max(source, usize::MAX)
    }

    /// Creates a reader that fails if an incomplete frame exceeds `partial_max` bytes.
    pub(crate) fn with_partial_max(source: RecvStream, partial_max: usize) -> Self {
        Self { source, decoder: FrameDecoder::default(), space: Box::default(), filled: 0..0, partial_max }
    }

    /// Switches to reading many chunks at once, which suits lanes.
    pub(crate) fn widen(&mut self) {
        if self.filled.is_empty() {
            self.space = vec![Bytes::new(); LANE_CHUNKS].into();
        }
    }

    /// Consumes the end of the stream if it has already arrived.
    ///
    /// Callers rarely read past the last frame. Without this, quinn would send a needless STOP_SENDING frame
    /// for each such stream.
    fn take_end(&mut self) {
        let mut end = pin!(self.source.read_chunk(1, true));
        let mut context = Context::from_waker(Waker::noop());
        // If the stream has not ended, dropping it still asks the peer to stop.
        let _ = end.as_mut().poll(&mut context);
    }

    /// Returns the next frame from data that has already been read.
    pub(crate) fn buffered(&mut self) -> Result<Option<Frame>, ProtoError> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }
            let Some(next) = self.filled.next() else { return Ok(None) };
            self.decoder.feed(std::mem::take(&mut self.space[next]));
        }
    }

    /// Returns the next frame, or `None` at the end of the stream. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, FrameReadError> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(Some(frame));
            }
            if self.decoder.pending_bytes() > self.partial_max {
                return Err(ProtoError::Malformed.into());
            }
            let more = if self.space.is_empty() {
                let chunk = self.source.read_chunk(usize::MAX, true).await?;
                chunk.map(|chunk| self.decoder.feed(chunk.bytes))
            } else {
                let read = self.source.read_chunks(&mut self.space).await?;
                read.map(|read| self.filled = 0..read)
            };
            match more {
                Some(()) => {}
                None if self.decoder.pending_bytes() > 0 => {
                    // The stream ended inside a frame. Reset the decoder, so that the error is reported once.
                    self.decoder = FrameDecoder::default();
                    return Err(ProtoError::Malformed.into());
                }
                None => return Ok(None),
            }
        }
    }
}

pub(crate) fn write_error(error: WriteError) -> StreamError {
    match error {
        WriteError::Stopped(code) => StreamError::Stopped(reset_code(code)),
        WriteError::ConnectionLost(_) | WriteError::ZeroRttRejected => StreamError::Lost,
        WriteError::ClosedStream => StreamError::Finished,
    }
}

pub(crate) fn code(code: ResetCode) -> VarInt {
    VarInt::from_u32(code.0)
}

fn reset_code(code: VarInt) -> ResetCode {
    // Macula never sends codes larger than 32 bits.
    ResetCode(u32::try_from(code.into_inner()).unwrap_or(u32::MAX))
}

/// Returns whether the peer has acknowledged all data or stopped reading.
pub(crate) fn is_acknowledged(stream: &SendStream) -> bool {
    let mut end = pin!(stream.stopped());
    let mut context = Context::from_waker(Waker::noop());
    end.as_mut().poll(&mut context).is_ready()
}
