//! Rejects a connection whose first packet closes it.
//!
//! A dialler sends such a packet when it gives up on an overloaded or restarting node. quinn 0.11 would keep that connection
//! until its idle timeout, so a few hundred of them would exhaust the limit on connections outside the pool, and lock out all
//! peers for more than a minute. The payload of a first packet is visible only to the key that decrypts it.

use std::sync::Arc;

use bytes::BytesMut;
use quinn::crypto::{CryptoError, Keys, PacketKey, ServerConfig, Session, UnsupportedVersion};
use quinn::{ConnectionId, VarInt};
use quinn_proto::coding::Codec as _;
use quinn_proto::transport_parameters::TransportParameters;

/// Frame types from RFC 9000 §19.
const PADDING: u64 = 0x00;
const PING: u64 = 0x01;
const CRYPTO: u64 = 0x06;
const CONNECTION_CLOSE: u64 = 0x1c;
const APPLICATION_CLOSE: u64 = 0x1d;

/// The endpoint's cryptography, whose keys quinn uses only for the first packet of each connection.
pub(super) struct FirstPacketFilter(pub(super) Arc<dyn ServerConfig>);

struct FilteringKey(Box<dyn PacketKey>);

impl ServerConfig for FirstPacketFilter {
    fn initial_keys(&self, version: u32, dst_cid: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        let mut keys = self.0.initial_keys(version, dst_cid)?;
        keys.packet.remote = Box::new(FilteringKey(keys.packet.remote));
        Ok(keys)
    }

    fn retry_tag(&self, version: u32, orig_dst_cid: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.0.retry_tag(version, orig_dst_cid, packet)
    }

    fn start_session(self: Arc<Self>, version: u32, params: &TransportParameters) -> Box<dyn Session> {
        self.0.clone().start_session(version, params)
    }
}

impl PacketKey for FilteringKey {
    fn encrypt(&self, packet: u64, buf: &mut [u8], header_len: usize) {
        self.0.encrypt(packet, buf, header_len);
    }

    fn decrypt(&self, packet: u64, header: &[u8], payload: &mut BytesMut) -> Result<(), CryptoError> {
        self.0.decrypt(packet, header, payload)?;
        match first_unexpected_frame(payload) {
            Some(CONNECTION_CLOSE | APPLICATION_CLOSE) => Err(CryptoError),
            // quinn itself refuses the other frames, and keeps nothing.
            _ => Ok(()),
        }
    }

    fn tag_len(&self) -> usize {
        self.0.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.0.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.0.integrity_limit()
    }
}

/// Returns the type of the first frame that does not belong to the start of a handshake.
fn first_unexpected_frame(mut payload: &[u8]) -> Option<u64> {
    let read = |rest: &mut &[u8]| VarInt::decode(rest).ok().map(u64::from);
    loop {
        match read(&mut payload)? {
            PADDING | PING => {}
            CRYPTO => {
                let _offset = read(&mut payload)?;
                let length = usize::try_from(read(&mut payload)?).ok()?;
                payload = payload.get(length..)?;
            }
            other => return Some(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_is_found_behind_other_frames_but_not_within_them() {
        assert_eq!(first_unexpected_frame(&[0, 1, 6, 0, 2, 0x1c, 0x1c, 0]), None);
        assert_eq!(first_unexpected_frame(&[0, 1, 6, 0, 1, 9, 0x40, 0x1c]), Some(CONNECTION_CLOSE));
        assert_eq!(first_unexpected_frame(&[6, 0, 9, 0x1c]), None);
    }
}
