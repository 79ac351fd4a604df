//! Loads seed inputs, and adapts raw bytes to decoders that take text, frames or signed bodies.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use macula_proto::{
    Domain, Frame, FrameDecoder, FrameKind, PublicKey, SecretKey, Signature, Verifier, seal, wire,
};

pub(crate) type Inputs = Vec<Vec<u8>>;

/// The key of the peer that sends the input.
pub(crate) static KEY: LazyLock<SecretKey> = LazyLock::new(|| SecretKey::from_seed([1; 32]));

/// Accepts every signature. The fuzzer cannot forge one, but a hostile peer can sign arbitrary data.
pub(crate) struct AcceptAll;

impl Verifier for AcceptAll {
    fn verify(&self, _: &PublicKey, _: Domain, _: &[u8], _: &Signature) -> bool {
        true
    }
}

/// Signs `input` with [`KEY`].
pub(crate) fn signed(domain: Domain, input: &[u8]) -> wire::Signed {
    seal(&*KEY, domain, Bytes::copy_from_slice(input))
}

/// Runs `invariants` on the input if it is valid UTF-8.
pub(crate) fn as_text(input: &[u8], invariants: impl FnOnce(&str) -> bool) -> bool {
    str::from_utf8(input).is_ok_and(invariants)
}

/// Runs `invariants` on a frame built from the input: one byte each for the kind and the payload length, then
/// the header and the payload. Unlike the wire format, this layout stays valid under most mutations.
pub(crate) fn as_frame(input: &[u8], invariants: impl FnOnce(&Frame) -> bool) -> bool {
    let Some(([kind, payload_bytes], rest)) = input.split_first_chunk() else { return false };
    let (header, payload) = rest.split_at(rest.len().saturating_sub((*payload_bytes).into()));
    let frame = Frame::with_header(FrameKind((*kind).into()), &[header], Bytes::copy_from_slice(payload));
    frame.is_ok_and(|frame| invariants(&frame))
}

/// Converts wire-encoded frames to the layout of [`as_frame`], skipping inputs that do not fit.
pub(crate) fn frames(encoded: Inputs) -> Inputs {
    let input = |bytes: Vec<u8>| {
        let mut decoder = FrameDecoder::default();
        decoder.feed(bytes.into());
        let frame = decoder.next_frame().ok()??;
        let head = [frame.kind().0.try_into().ok()?, frame.payload().len().try_into().ok()?];
        Some([&head[..], frame.header_slice(), frame.payload()].concat())
    };
    encoded.into_iter().filter_map(input).collect()
}

pub(crate) fn texts(texts: &[&str]) -> Inputs {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Reads the protocol test vectors from `docs/vectors/NAME.txt`.
pub(crate) fn vectors(name: &str) -> Inputs {
    let text = fs::read_to_string(here().join(format!("../../docs/vectors/{name}.txt")))
        .expect("the vector file exists");
    text.lines().filter_map(|line| HEXLOWER.decode(line.split_once(" = ")?.1.as_bytes()).ok()).collect()
}

/// Extracts the TOML code blocks from a documentation page.
pub(crate) fn examples(page: &str) -> Inputs {
    let text = fs::read_to_string(here().join("../../docs").join(page)).expect("the page exists");
    let block = |rest: &str| Some(rest.split_once('\n')?.1.split_once("```")?.0.into());
    text.split("```toml").skip(1).filter_map(block).collect()
}

pub(crate) fn cases() -> Inputs {
    contents("cases")
}

/// Reads a target's checked-in corpus, which is empty if it has never been fuzzed.
pub(crate) fn corpus(target: &str) -> Inputs {
    let text = fs::read_to_string(here().join(format!("corpus/{target}.txt"))).unwrap_or_default();
    text.lines().map(|line| HEXLOWER.decode(line.as_bytes()).expect("a corpus is hexadecimal")).collect()
}

/// Reads every file in `folder`.
pub(crate) fn contents(folder: &str) -> Inputs {
    files(folder).iter().map(|path| fs::read(path).expect("the file can be read")).collect()
}

/// Lists the files in `folder`, which is relative to this crate.
pub(crate) fn files(folder: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(here().join(folder)).expect("the directory exists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("the folder can be read").path()).collect();
    paths.sort();
    paths
}

fn here() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}
