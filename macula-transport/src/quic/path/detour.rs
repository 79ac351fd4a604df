//! Detours: when a connection's path fails, its packets are sent over the replacement connection's path.
//!
//! The old connection may have discovered a larger MTU than the new path has, and QUIC cannot lower it without
//! acknowledgements. Its packets are therefore split into parts.

use std::collections::HashMap;
use std::net::SocketAddr;

use super::packet::{DETOUR_PART_BYTES_MAX, Header, Token};
use super::table::Hop;

/// Maximum size of a reassembled packet, equal to the maximum UDP payload.
const PACKET_BYTES_MAX: usize = 65_527;

#[derive(Debug)]
struct Detour {
    link: Token,
    through: Hop,
    /// The destination connection id of the latest packet.
    connection_id: Option<[u8; 8]>,
    /// Whether a new connection may share the remote address. If so, packets are matched by `connection_id`.
    is_shared: bool,
    /// The parts received so far, and the number of the next one.
    partial: Vec<u8>,
    next_part: u8,
}

/// The detours, by the remote address of the failed path.
#[derive(Debug, Default)]
pub(super) struct Detours(HashMap<SocketAddr, Detour>);

impl Detours {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a detour, or moves it to another path.
    pub(super) fn insert(&mut self, failed: SocketAddr, link: Token, through: Hop) {
        let known = self.0.get(&failed).filter(|detour| detour.link == link);
        let connection_id = known.and_then(|detour| detour.connection_id);
        let is_shared = through.addr == failed || known.is_some_and(|detour| detour.is_shared);
        self.0.insert(
            failed,
            Detour { link, through, connection_id, is_shared, partial: Vec::new(), next_part: 0 },
        );
    }

    /// Allows a new connection to share the address `failed`. Returns `false` if the old connection's id is
    /// not known yet, because that connection has not sent a packet on the detour.
    pub(super) fn share(&mut self, failed: SocketAddr) -> bool {
        self.0.get_mut(&failed).is_none_or(|detour| {
            detour.is_shared |= detour.connection_id.is_some();
            detour.is_shared
        })
    }

    pub(super) fn remove_link(&mut self, link: Token) {
        self.0.retain(|_, detour| detour.link != link);
    }

    /// Returns the detour that a packet for `to` should take, if any.
    pub(super) fn route(&mut self, to: SocketAddr, packet: &[u8]) -> Option<(Token, Hop)> {
        let detour = self.0.get_mut(&to)?;
        // A long header belongs to the handshake of another connection (RFC 9000 §17.2).
        let (_, rest) = packet.split_first().filter(|(first, _)| **first < 0x80)?;
        let connection_id = rest.first_chunk().copied();
        if !detour.is_shared {
            detour.connection_id = connection_id;
        }
        (detour.connection_id == connection_id).then_some((detour.link, detour.through))
    }

    /// Adds a part. Once the packet is complete, returns it with its connection's original remote address.
    ///
    /// A packet whose parts arrive out of order is lost. QUIC rejects one that mixes parts of several packets.
    pub(super) fn reassemble(
        &mut self,
        link: Token,
        part: u8,
        is_last: bool,
        bytes: &[u8],
    ) -> Option<(SocketAddr, Vec<u8>)> {
        let (failed, detour) = self.0.iter_mut().find(|(_, detour)| detour.link == link)?;
        if part == 0 {
            detour.partial.clear();
        } else if part != detour.next_part || detour.partial.len() + bytes.len() > PACKET_BYTES_MAX {
            return None;
        }
        detour.partial.extend_from_slice(bytes);
        detour.next_part = if is_last { 0 } else { part + 1 };
        is_last.then(|| (*failed, std::mem::take(&mut detour.partial)))
    }
}

/// Splits a packet into fragments, each prefixed with a detour header that identifies the connection `link`.
pub(super) fn split(link: Token, packet: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let count = packet.len().div_ceil(DETOUR_PART_BYTES_MAX);
    packet.chunks(DETOUR_PART_BYTES_MAX).zip(0..).map(move |(bytes, part)| {
        let header = Header::Detour { link, part, is_last: usize::from(part) + 1 == count };
        [&header.to_packet(), bytes].concat()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_is_reassembled_despite_duplicates_but_not_with_a_gap() {
        let failed = SocketAddr::from(([198, 51, 100, 1], 4000));
        let mut detours = Detours::default();
        detours.insert(failed, Token(1), failed.into());
        let packet: Vec<u8> = (0..3_000).map(|n| n as u8).collect();
        let parts: Vec<_> = split(Token(1), &packet).collect();
        let mut receive = |order: &[usize]| -> Vec<_> {
            let one = |index: &usize| {
                let header = Header::parse(&parts[*index])?;
                let Header::Detour { link, part, is_last } = header else { return None };
                detours.reassemble(link, part, is_last, &parts[*index][header.len()..])
            };
            order.iter().filter_map(one).collect()
        };
        assert_eq!(receive(&[0, 2]), []);
        assert_eq!(receive(&[0, 0, 1, 1, 2, 2]), [(failed, packet)]);
    }
}
