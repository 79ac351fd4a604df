//! The headers of packets that share the UDP port with QUIC.
//!
//! ```text
//!   kind (1 byte, below 0x40) │ token or nonce (8) │ peer (8), port (2), part (1) or nothing │ QUIC packet, if any
//! ```
//!
//! Every QUIC packet that this node receives starts with a byte of at least 0x40, because the node does not
//! allow peers to grease the fixed bit (RFC 9287).

use macula_proto::IdPrefix;

const RELAY_HEADER_BYTES: usize = 17;
const DETOUR_HEADER_BYTES: usize = 10;

/// Maximum size of a packet that has a header. Relayed and tunnelled connections keep QUIC's minimum MTU of
/// 1,200 bytes, so that their packets fit into the minimum MTU of IPv6.
pub(crate) const PACKET_BYTES_MAX: usize = RELAY_HEADER_BYTES + 1_200;

/// Maximum payload of a [`Header::Detour`], which may itself be relayed.
pub(super) const DETOUR_PART_BYTES_MAX: usize = PACKET_BYTES_MAX - RELAY_HEADER_BYTES - DETOUR_HEADER_BYTES;

/// The destination of a [`Header::Probe`] that every node answers. Older releases ignore it.
pub(super) const ANY_NODE: IdPrefix = IdPrefix(0);

/// The bit that marks the last part of a packet on a detour.
const LAST_PART: u8 = 0x80;

/// Identifies a connection in packet headers. Both ends derive it from their TLS session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Token(pub(crate) u64);

/// The header of a packet that is not addressed directly to QUIC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Header {
    /// Asks a relay to forward the payload to `to`. `leg` is the sender's connection to the relay.
    Forward {
        leg: Token,
        to: IdPrefix,
    },
    /// Carries a payload that a relay received from `from`. `leg` is the receiver's connection to the relay.
    Deliver {
        leg: Token,
        from: IdPrefix,
    },
    /// Reports that `leg` is unknown, or that its source address has changed.
    Reset {
        leg: Token,
    },
    /// Asks the node `to` for a [`Header::ProbeReply`]. Other nodes ignore it, unless `to` is [`ANY_NODE`].
    Probe {
        nonce: u64,
        to: IdPrefix,
    },
    ProbeReply {
        nonce: u64,
    },
    /// A test packet that was sent from a new port to the receiver's external `port`.
    DialBack {
        nonce: u64,
        port: u16,
    },
    /// Carries part of a packet of the connection `link`, whose own path has failed.
    Detour {
        link: Token,
        part: u8,
        is_last: bool,
    },
}

/// Returns whether a packet that starts with `first_byte` is a QUIC packet.
pub(super) const fn is_quic(first_byte: u8) -> bool {
    first_byte >= 0x40
}

impl Header {
    /// Parses the header of `packet`. Returns `None` for QUIC packets and malformed ones.
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let (kind, rest) = packet.split_first()?;
        let (number, rest) = rest.split_first_chunk()?;
        let number = u64::from_be_bytes(*number);
        let peer = || rest.first_chunk().map(|peer| IdPrefix(u64::from_be_bytes(*peer)));
        let header = match kind {
            1 => Self::Forward { leg: Token(number), to: peer()? },
            2 => Self::Deliver { leg: Token(number), from: peer()? },
            3 => Self::Reset { leg: Token(number) },
            4 => Self::Probe { nonce: number, to: peer()? },
            5 => Self::ProbeReply { nonce: number },
            6 => Self::DialBack { nonce: number, port: u16::from_be_bytes(*rest.first_chunk()?) },
            7 => {
                let part = *rest.first()?;
                Self::Detour { link: Token(number), part: part & !LAST_PART, is_last: part & LAST_PART != 0 }
            }
            _ => return None,
        };
        let needs_payload =
            matches!(header, Self::Forward { .. } | Self::Deliver { .. } | Self::Detour { .. });
        let bytes_min = header.len() + usize::from(needs_payload);
        (bytes_min..=PACKET_BYTES_MAX).contains(&packet.len()).then_some(header)
    }

    pub(super) const fn len(self) -> usize {
        match self {
            Self::Forward { .. } | Self::Deliver { .. } | Self::Probe { .. } => RELAY_HEADER_BYTES,
            Self::DialBack { .. } => 11,
            Self::Detour { .. } => DETOUR_HEADER_BYTES,
            Self::Reset { .. } | Self::ProbeReply { .. } => 9,
        }
    }

    fn write(self, out: &mut Vec<u8>) {
        let (kind, number) = match self {
            Self::Forward { leg, .. } => (1, leg.0),
            Self::Deliver { leg, .. } => (2, leg.0),
            Self::Reset { leg } => (3, leg.0),
            Self::Probe { nonce, .. } => (4, nonce),
            Self::ProbeReply { nonce } => (5, nonce),
            Self::DialBack { nonce, .. } => (6, nonce),
            Self::Detour { link, .. } => (7, link.0),
        };
        out.push(kind);
        out.extend(number.to_be_bytes());
        match self {
            Self::Forward { to: peer, .. }
            | Self::Deliver { from: peer, .. }
            | Self::Probe { to: peer, .. } => {
                out.extend(peer.0.to_be_bytes());
            }
            Self::DialBack { port, .. } => out.extend(port.to_be_bytes()),
            Self::Detour { part, is_last, .. } => out.push(if is_last { part | LAST_PART } else { part }),
            Self::Reset { .. } | Self::ProbeReply { .. } => {}
        }
    }

    /// Encodes a packet that consists of this header alone.
    pub(crate) fn to_packet(self) -> Vec<u8> {
        let mut packet = Vec::with_capacity(self.len());
        self.write(&mut packet);
        packet
    }
}

/// Consecutive packets in one buffer, as used by segmentation offload. All but the last have `stride` bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Batch<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) stride: usize,
}

/// An owned [`Batch`].
#[derive(Debug)]
pub(super) struct BatchBuf {
    pub(super) bytes: Vec<u8>,
    pub(super) stride: usize,
}

impl<'a> Batch<'a> {
    pub(super) fn new(bytes: &'a [u8], stride: Option<usize>) -> Self {
        Self { bytes, stride: stride.unwrap_or(bytes.len()).max(1) }
    }

    pub(super) fn packets(self) -> impl Iterator<Item = &'a [u8]> {
        self.bytes.chunks(self.stride)
    }

    /// Splits the batch into runs of packets with equal headers. The kernel may join relayed and direct
    /// packets from one sender.
    pub(super) fn runs(mut self) -> impl Iterator<Item = (Option<Header>, Self)> {
        let class = |packet: &[u8]| (is_quic(packet[0]), Header::parse(packet));
        std::iter::from_fn(move || {
            let first = class(self.packets().next()?);
            let bytes = self.packets().take_while(|packet| class(packet) == first).map(<[u8]>::len).sum();
            let (run, rest) = self.bytes.split_at(bytes);
            self.bytes = rest;
            Some((first.1, Self { bytes: run, stride: self.stride }))
        })
    }

    /// Copies the packets, replacing the header `old` of each with `new`.
    pub(super) fn replace_header(self, old: Option<Header>, new: Option<Header>) -> BatchBuf {
        let removed = old.map_or(0, Header::len);
        let added = new.map_or(0, Header::len);
        let mut bytes = Vec::with_capacity(self.bytes.len() + added * self.bytes.len().div_ceil(self.stride));
        for packet in self.packets() {
            new.into_iter().for_each(|header| header.write(&mut bytes));
            bytes.extend_from_slice(&packet[removed..]);
        }
        BatchBuf { bytes, stride: self.stride - removed + added }
    }
}

impl BatchBuf {
    pub(super) fn as_batch(&self) -> Batch<'_> {
        Batch { bytes: &self.bytes, stride: self.stride }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mixed_batch_is_split_into_runs() {
        let deliver = |from| Header::Deliver { leg: Token(7), from: IdPrefix(from) };
        let relayed = |from, payload: &[u8]| [&deliver(from).to_packet(), payload].concat();
        let bytes =
            [vec![0x40; 20], relayed(1, b"abc"), relayed(1, b"def"), vec![0; 20], relayed(2, b"g")].concat();
        let runs: Vec<_> = Batch::new(&bytes, Some(20)).runs().collect();
        let headers: Vec<_> = runs.iter().map(|(header, _)| *header).collect();
        assert_eq!(headers, [None, Some(deliver(1)), None, Some(deliver(2))]);
        let stripped = runs[1].1.replace_header(runs[1].0, None);
        assert_eq!((&stripped.bytes[..], stripped.stride), (&b"abcdef"[..], 3));
    }

    proptest! {
        #[test]
        fn parsed_header_encodes_to_the_same_bytes(kind in 0..9u8, rest in prop::collection::vec(any::<u8>(), 0..40)) {
            let packet = [&[kind], &rest[..]].concat();
            if let Some(header) = Header::parse(&packet) {
                prop_assert_eq!(header.to_packet(), &packet[..header.len()]);
            }
        }
    }
}
