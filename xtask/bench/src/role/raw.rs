//! The publish baseline: batches of length-prefixed frames over quinn, with Macula's QUIC settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use macula_transport::{BareQuic, Identity, QuicConfig};
use quinn::RecvStream;

use super::{Parent, Stopwatch, Tally, print_line, report, text};

/// Matches the amount that a Macula lane coalesces into one write.
const BATCH_BYTES: usize = 16 * 1024;
const LENGTH_BYTES: usize = 4;

pub(super) fn bare() -> Result<BareQuic, String> {
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    BareQuic::bind(&QuicConfig::new(Identity::generate(), listen)).map_err(text)
}

/// Counts the frames of one stream.
pub(super) async fn sink() -> Result<(), String> {
    let quic = bare()?;
    let mut parent = Parent::new();
    print_line(&quic.endpoint.local_addr().map_err(text)?.to_string());
    let incoming = quic.endpoint.accept().await.ok_or("the endpoint is closed")?;
    let connection = incoming.await.map_err(text)?;
    let mut stream = connection.accept_uni().await.map_err(text)?;
    let mut tally = Tally::default();
    let mut counter = Counter::default();
    let mut stopping = false;
    loop {
        tokio::select! {
            more = count(&mut stream, &mut counter) => match more? {
                Some(frames) => tally.add(frames),
                // All data has been read.
                None => break,
            },
            go = parent.go(), if !stopping => {
                go?;
                stopping = true;
            }
        }
    }
    if !stopping {
        parent.go().await?;
    }
    report(&tally.sink_report())
}

async fn count(stream: &mut RecvStream, counter: &mut Counter) -> Result<Option<u64>, String> {
    let chunk = stream.read_chunk(usize::MAX, true).await.map_err(text)?;
    Ok(chunk.map(|chunk| counter.take(&chunk.bytes)))
}

/// Writes frames to every sink for `span`, then waits until all data is acknowledged.
pub(super) async fn source(payload: usize, to: &[SocketAddr], span: Duration) -> Result<(), String> {
    let quic = bare()?;
    let mut parent = Parent::new();
    let mut streams = Vec::new();
    for addr in to {
        streams.push(quic.connect(*addr).await?.open_uni().await.map_err(text)?);
    }
    print_line("ready");
    parent.go().await?;
    let payload = vec![7; payload];
    let frames = (BATCH_BYTES / (LENGTH_BYTES + payload.len())).max(1);
    let watch = Stopwatch::start();
    let mut sent = 0;
    while watch.started.elapsed() < span {
        let mut batch = BytesMut::with_capacity(frames * (LENGTH_BYTES + payload.len()));
        for _ in 0..frames {
            batch.put_u32(payload.len() as u32);
            batch.put_slice(&payload);
        }
        let batch = batch.freeze();
        for stream in &mut streams {
            stream.write_chunk(batch.clone()).await.map_err(text)?;
        }
        sent += frames as u64;
    }
    for stream in &mut streams {
        stream.finish().map_err(text)?;
        stream.stopped().await.map_err(text)?;
    }
    report(&watch.source_report(sent))?;
    // Keep the connections open while the sinks read. The parent kills this process.
    parent.go().await
}

/// Counts length-prefixed frames without buffering their payloads.
#[derive(Default)]
struct Counter {
    length: [u8; LENGTH_BYTES],
    /// Number of bytes of `length` received so far.
    have: usize,
    /// Number of payload bytes still expected.
    rest: usize,
}

impl Counter {
    /// Consumes a chunk and returns the number of frames that it completes.
    fn take(&mut self, mut bytes: &[u8]) -> u64 {
        let mut frames = 0;
        loop {
            let skipped = self.rest.min(bytes.len());
            self.rest -= skipped;
            bytes = &bytes[skipped..];
            if self.rest > 0 {
                return frames;
            }
            if self.have == LENGTH_BYTES {
                frames += 1;
                self.have = 0;
            }
            let taken = (LENGTH_BYTES - self.have).min(bytes.len());
            self.length[self.have..self.have + taken].copy_from_slice(&bytes[..taken]);
            self.have += taken;
            bytes = &bytes[taken..];
            if self.have < LENGTH_BYTES {
                return frames;
            }
            self.rest = u32::from_be_bytes(self.length) as usize;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_count_is_independent_of_chunking() {
        let mut bytes = BytesMut::new();
        for length in [5_usize, 0, 300, 1] {
            bytes.put_u32(length as u32);
            bytes.put_bytes(9, length);
        }
        for size in 1..bytes.len() {
            let mut counter = Counter::default();
            let frames: u64 = bytes.chunks(size).map(|chunk| counter.take(chunk)).sum();
            assert_eq!(frames, 4, "in chunks of {size}");
        }
    }
}
