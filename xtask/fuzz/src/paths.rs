//! Fuzz targets for relays and hole punching: frames, packet headers and the network tag.

use macula_proto::NetworkInfo;
use macula_transport::fuzzing as transport;

use crate::Target;
use crate::inputs::{Inputs, as_frame, as_text, frames, texts, vectors};

pub(crate) const TARGETS: &[Target] = &[
    Target::new("path-frames", |input| as_frame(input, transport::path_frame), || frames(vectors("path"))),
    Target::new("packet-headers", |input| transport::packet_header(input).is_some(), || vectors("packets")),
    Target::new("packets", transport::packets, packet_sequences),
    Target::new(
        "network-tag",
        |input| as_text(input, network_tag),
        || texts(&["public relay", "private site=2001:db8:: via=00000000000000ff,1 later=word"]),
    ),
];

fn network_tag(text: &str) -> bool {
    let info = NetworkInfo::from_tag(text);
    assert!(info.relays.len() <= 3, "{info:?}");
    assert_eq!(NetworkInfo::from_tag(&info.to_string()), info);
    info != NetworkInfo::default()
}

/// Encodes a step of [`transport::packets`]. All packets but the last must have the same size.
fn step(peer: u8, padding: u8, packets: &[&[u8]]) -> Vec<u8> {
    let bytes = packets.concat();
    [&[peer, packets[0].len() as u8, padding, bytes.len() as u8], &bytes[..]].concat()
}

/// Returns sequences that use each kind of packet. The numbers are the peers of [`transport::packets`].
fn packet_sequences() -> Inputs {
    const FORWARD: u8 = 1;
    const DELIVER: u8 = 2;
    const PROBE: u8 = 4;
    const DETOUR: u8 = 7;
    const SEND: u8 = 0x80;
    const LATER: u8 = 0x50;
    let packet = |kind, number: u64, peer: u64, payload: &[u8]| {
        [&[kind][..], &number.to_be_bytes(), &peer.to_be_bytes(), payload].concat()
    };
    let part = |link: u64, part| [&[DETOUR][..], &link.to_be_bytes(), &[part], b"@quic"].concat();
    let forward = |from: u8, to| step(from, 1, &[&packet(FORWARD, from.into(), to, b"@quic")]);
    let probe = packet(PROBE, 9, 100, b"");
    let mixed = [&[b'@'; 22][..], &packet(FORWARD, 1, 2, b"@quic"), &packet(DELIVER, 1, 7, b"@")];
    let mut sequences = vec![
        [forward(1, 2), forward(2, 3), forward(3, 1), forward(1, 9), forward(8, 1), forward(7, 1)].concat(),
        [forward(4, 1), forward(1, 4), forward(4, 2), forward(2, 4)].concat(),
        [step(1, 100, &mixed), step(2, 0, &mixed), step(4, 0, &[&packet(DELIVER, 4, 7, b"@")])].concat(),
        [step(8, 0, &[&probe]), step(3, 0, &[&packet(DELIVER, 3, 7, &probe)])].concat(),
        [step(2, 148, &[&part(5, 0), &part(5, 0x81)]), step(1, 0, &[&packet(DELIVER, 1, 7, &part(6, 0x80))])]
            .concat(),
        [3, 5, 6, 7, 7 | LATER].map(|peer| step(SEND | peer, 180, &[b"@connection"])).concat(),
    ];
    sequences.extend(vectors("packets").iter().map(|vector| step(1, 0, &[vector])));
    sequences
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn packet_vectors_have_the_documented_headers() {
        let headers: Vec<_> =
            vectors("packets").iter().filter_map(|it| transport::packet_header(it)).collect();
        let expected = [
            "Forward { leg: Token(1), to: IdPrefix(0000000000000002) }",
            "Deliver { leg: Token(1), from: IdPrefix(0000000000000007) }",
            "Reset { leg: Token(1) }",
            "Probe { nonce: 9, to: IdPrefix(0000000000000064) }",
            "ProbeReply { nonce: 9 }",
            "DialBack { nonce: 9, port: 4000 }",
            "Detour { link: Token(5), part: 1, is_last: true }",
        ];
        assert_eq!(headers, expected);
    }

    #[test]
    fn mutated_packet_sequences_satisfy_the_invariants() {
        let seeds = packet_sequences();
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let mut input = [(); 3].map(|()| &seeds[rng.random_range(0..seeds.len())][..]).concat();
            for _ in 0..rng.random_range(1..8) {
                let at = rng.random_range(0..input.len());
                // Small numbers are kinds and peers.
                input[at] = if rng.random() { rng.random_range(0..9) } else { rng.random() };
            }
            transport::packets(&input);
        }
    }
}
