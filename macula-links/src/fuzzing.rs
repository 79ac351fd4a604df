//! Fuzz targets for link frames and the links file.

use bytes::Bytes;
use macula::Realm;
use prost::Message as _;

use crate::file;
use crate::frame::Frame;
use crate::path::Path;

/// Namespace for the fuzz targets, each of which returns whether the input was accepted.
#[derive(Debug)]
pub struct Decoders;

impl Decoders {
    /// Decodes a frame, and checks that it and its paths survive a round trip.
    pub fn link_frame(input: &[u8]) -> bool {
        let Ok(frame) = Frame::read(Bytes::copy_from_slice(input)) else { return false };
        for header in frame.messages.iter().flat_map(|message| &message.headers) {
            let path = Path::read(&header.value);
            assert_eq!(Path::read(path.header().as_bytes()), path);
        }
        assert_eq!(Frame::read(frame.encode_to_vec().into()), Ok(frame));
        true
    }

    /// Parses a links file. Input that might refer to another file is skipped, to avoid disk access.
    pub fn links_file(text: &str) -> bool {
        // A bridge with TLS reads the system's CA certificates.
        let may_name_a_file = ["_file", "\\", "mqtts:", "ssl:"].iter().any(|part| text.contains(*part));
        !may_name_a_file && file::parse(text, "links.toml".as_ref(), &Realm::default()).is_ok()
    }
}
