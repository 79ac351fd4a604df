//! Compresses the messages on a site's lane with one deflate stream.
//!
//! A reading barely shrinks by itself, but it resembles its predecessors. Each lane has a stream of its own, which carries
//! only one node's messages. Frames that are not compressed may come in between.

use std::fmt;

use bytes::Bytes;
use macula_proto::{Frame, FrameDecoder, FrameKind, wire};
use miniz_oxide::deflate::core::{
    CompressionStrategy, CompressorOxide, TDEFLFlush, TDEFLStatus, compress_to_output,
    create_comp_flags_from_zip_params,
};
use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZError, MZFlush};

/// Maximum size of a frame before compression. It bounds the publisher's time and the receiver's memory.
const FRAME_BYTES_MAX: usize = 256 * 1024;

/// The end of each sync flush, which is not sent.
const FLUSH_MARKER: [u8; 4] = [0, 0, 0xff, 0xff];

const LEVEL: i32 = 6;

/// Number of bytes from the middle of a payload by which it is judged. Smaller payloads are always compressed.
const SAMPLE_BYTES: usize = 512;

/// Number of different bytes in a sample from which it looks random. Random data has about 221, and text fewer than 100.
const RANDOM_SYMBOLS_MIN: usize = 192;

/// The sending end of a lane's stream. It takes about 300 kB until it is [reset](Self::reset).
#[derive(Default)]
pub(crate) struct Compressor(Option<Box<CompressorOxide>>);

/// The receiving end, which takes 43 kB.
#[derive(Default)]
pub(crate) struct Decompressor(Option<Box<InflateState>>);

impl Compressor {
    /// Returns the compressed form of `frame`, or `None` if it should be sent as it is. The caller must send the result, or
    /// else [reset](Self::reset) the stream.
    pub(crate) fn compress(&mut self, frame: &Frame) -> Option<Frame> {
        if frame.wire_len() > FRAME_BYTES_MAX || looks_random(frame.payload()) {
            return None;
        }
        let header = wire::Deflated { starts: self.0.is_none() };
        // A table of Huffman codes would be as large as a compressed reading.
        let flags = create_comp_flags_from_zip_params(LEVEL, -15, CompressionStrategy::Fixed as i32);
        let state = self.0.get_or_insert_with(|| Box::new(CompressorOxide::new(flags)));
        let mut output = Vec::new();
        let (status, _) = compress_to_output(state, &frame.to_bytes(), TDEFLFlush::Sync, |bytes| {
            output.extend_from_slice(bytes);
            true
        });
        if status != TDEFLStatus::Okay || !output.ends_with(&FLUSH_MARKER) {
            self.reset();
            return None;
        }
        output.truncate(output.len() - FLUSH_MARKER.len());
        Frame::new(FrameKind::PUBLISH_DEFLATED, &header, output.into()).inspect_err(|_| self.0 = None).ok()
    }

    /// Ends the stream. Returns a frame that lets the receiver free its memory too, if there was a stream.
    pub(crate) fn reset(&mut self) -> Option<Frame> {
        self.0.take()?;
        Frame::new(FrameKind::PUBLISH_DEFLATED, &wire::Deflated::default(), Bytes::new()).ok()
    }
}

impl Decompressor {
    /// Returns the frame that `deflated` contains, or `None` if it is malformed. The rest of the stream is then malformed too.
    pub(crate) fn decompress(&mut self, deflated: &Frame) -> Option<Frame> {
        let previous = self.0.take();
        let wire::Deflated { starts } = deflated.header().ok()?;
        let mut state = if starts { InflateState::new_boxed(DataFormat::Raw) } else { previous? };
        let input = [&deflated.payload()[..], &FLUSH_MARKER].concat();
        let mut input = &input[..];
        let mut output = Vec::new();
        let mut chunk = [0; 4096];
        loop {
            let result = inflate(&mut state, input, &mut chunk, MZFlush::None);
            input = &input[result.bytes_consumed..];
            output.extend_from_slice(&chunk[..result.bytes_written]);
            let is_stuck = result.bytes_consumed + result.bytes_written == 0;
            if output.len() > FRAME_BYTES_MAX || result.status.is_err_and(|error| error != MZError::Buf) {
                return None;
            }
            if is_stuck || (input.is_empty() && result.bytes_written < chunk.len()) {
                break;
            }
        }
        let mut decoder = FrameDecoder::default();
        decoder.feed(output.into());
        let frame =
            decoder.next_frame().ok()?.filter(|_| input.is_empty() && decoder.pending_bytes() == 0)?;
        self.0 = Some(state);
        Some(frame)
    }

    pub(crate) fn reset(&mut self) {
        self.0 = None;
    }
}

/// Returns whether a payload is probably compressed or encrypted already.
fn looks_random(payload: &[u8]) -> bool {
    let Some(start) = payload.len().checked_sub(SAMPLE_BYTES).map(|rest| rest / 2) else { return false };
    let mut is_present = [false; 256];
    for byte in &payload[start..start + SAMPLE_BYTES] {
        is_present[usize::from(*byte)] = true;
    }
    is_present.iter().filter(|it| **it).count() >= RANDOM_SYMBOLS_MIN
}

impl fmt::Debug for Compressor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compressor").field("is_started", &self.0.is_some()).finish()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng as _;

    use super::*;

    fn frame(payload: impl Into<Bytes>) -> Frame {
        Frame::new(FrameKind::PUBLISH, &wire::Publish::default(), payload.into()).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn frames_survive_any_series_of_sizes_and_resets(
            steps in prop::collection::vec((prop_oneof![0..300_usize, 0..100_000_usize], 1..200_u8, any::<bool>()), 1..8),
        ) {
            let mut random = rand::rngs::StdRng::seed_from_u64(1);
            let mut compressor = Compressor::default();
            let mut decompressor = Decompressor::default();
            for (bytes, symbols, is_reset) in steps {
                let original = frame(Vec::from_iter((0..bytes).map(|_| random.random_range(0..symbols))));
                if let Some(deflated) = compressor.compress(&original) {
                    prop_assert_eq!(decompressor.decompress(&deflated), Some(original));
                }
                if is_reset {
                    compressor.reset();
                }
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let deflated = Frame::new(FrameKind::PUBLISH_DEFLATED, &wire::Deflated { starts: true }, bytes.into());
            Decompressor::default().decompress(&deflated.unwrap());
        }
    }

    #[test]
    fn a_reading_shrinks_with_its_predecessor_and_noise_is_left_alone() {
        let reading =
            |celsius| frame(format!(r#"{{"battery":97,"linkquality":84,"temperature":{celsius}}}"#));
        let mut compressor = Compressor::default();
        compressor.compress(&reading(21.5)).unwrap();
        assert!(compressor.compress(&reading(21.7)).unwrap().wire_len() < 16);
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        assert!(
            compressor.compress(&frame(Vec::from_iter((0..2_000).map(|_| random.random::<u8>())))).is_none()
        );
    }

    #[test]
    fn a_frame_that_expands_beyond_the_limit_is_rejected() {
        for (bytes, is_accepted) in [(FRAME_BYTES_MAX - 100, true), (FRAME_BYTES_MAX, false)] {
            let mut state = CompressorOxide::new(create_comp_flags_from_zip_params(LEVEL, -15, 0));
            let mut output = Vec::new();
            compress_to_output(&mut state, &frame(vec![0; bytes]).to_bytes(), TDEFLFlush::Sync, |bytes| {
                output.extend_from_slice(bytes);
                true
            });
            output.truncate(output.len() - FLUSH_MARKER.len());
            let deflated =
                Frame::new(FrameKind::PUBLISH_DEFLATED, &wire::Deflated { starts: true }, output.into());
            assert_eq!(Decompressor::default().decompress(&deflated.unwrap()).is_some(), is_accepted);
        }
    }
}
