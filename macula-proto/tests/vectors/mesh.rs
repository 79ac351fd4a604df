//! Test vectors for certificate gossip and certificate requests.

use data_encoding::BASE64;
use sha2::{Digest as _, Sha256};

use super::*;

/// Certificate of the node with seed 01, issued by the authority with seed 0a.
const CERTIFICATE: &str = "MIIBPjCB8aADAgECAgECMAUGAytlcDAPMQ0wCwYDVQQDDARob21lMB4XDTI2MDEwMTAwMDAwMFoXDTI2MDEzMTAwMDAwMFowPzE9\
    MDsGA1UEAww0N3VpcTJtYTVmNGR4M3lrYmpvaHp0NWNid2ZhZDdremFwbXFmZjY2c3liczZqM3VvcHhiYTAqMAUGAytlcAMhAIqI\
    4910CfGV/VLbLTy6XXLKZwm/HZQSG/N0iAG0D29co0IwQDAMBgNVHRMBAf8EAjAAMDAGA1UdEQQpMCeGEW1hY3VsYTpyZWFsbTpo\
    b21lhhJtYWN1bGE6cm9sZTpzZW5zb3IwBQYDK2VwA0EA15HeCuEFU5UqF2sJvrjIQEI9TbDIg81sP+SDMiv4rFh4yVIl7QbqrYFN\
    tWfZe8hIk38I/BMCe2wq2gSMENsOCQ==";

/// Certificate of the authority with seed 0a.
const AUTHORITY: &str = "MIHfMIGSoAMCAQICAQEwBQYDK2VwMA8xDTALBgNVBAMMBGhvbWUwHhcNMjYwMTAxMDAwMDAwWhcNMzYwMTAxMDAwMDAwWjAPMQ0w\
    CwYDVQQDDARob21lMCowBQYDK2VwAyEAQ6cucUQBdi32a2jCbfvfJoKq7J8kdOykYT5CSg+6/TyjEzARMA8GA1UdEwEB/wQFMAMB\
    Af8wBQYDK2VwA0EA5nuaFrXkPDvdJXRvqVDjdKuu+2CBjuixWkSQGJ1Wr8Ov2NtklzcivIUCsp1UL8OsargG/Byng/USCP7B+vOA\
    Aw==";

fn der(base64: &str) -> Bytes {
    BASE64.decode(base64.as_bytes()).unwrap().into()
}

fn signed_by(seed: u8, domain: Domain, body: &impl Message) -> Option<wire::Signed> {
    Some(seal(&key(seed), domain, body.encode_to_vec().into()))
}

/// Returns the hash that identifies a gossip message in a `NoticeDigest`.
fn hash(notice: &wire::Notice) -> u64 {
    let hash = Sha256::digest(notice.encode_to_vec());
    u64::from_le_bytes(std::array::from_fn(|i| hash[i]))
}

#[test]
fn frames_of_a_mesh() {
    check_file("mesh.txt", &[notices(), requests()].into_iter().flatten().collect::<Vec<_>>());
}

fn notices() -> Vec<Vector> {
    let revoked =
        wire::StatementBody { at_ms: 1_767_312_000_000, revoked: id_bytes(2), ..Default::default() };
    let certificate = wire::Notice { chain: vec![der(CERTIFICATE)], statement: None };
    let statement =
        wire::Notice { chain: Vec::new(), statement: signed_by(0x0a, Domain::STATEMENT, &revoked) };
    let hashes = vec![hash(&certificate), hash(&statement)];
    let sum = wire::NoticeDigest { sum: hashes[0] ^ hashes[1], is_last: true, ..Default::default() };
    let digest = wire::NoticeDigest { hashes, is_last: true, ..Default::default() };
    let all = "The XOR of the hashes of the two notices below.";
    let of = "Authority 0a certifies the node of seed 01 for the realm `home` with the role `sensor`.";
    vec![
        body("statement-body", "The node of seed 02 is revoked.", revoked),
        frame("notice-digest-sum", all, FrameKind::NOTICE_DIGEST, sum, b""),
        frame("notice-digest", "The hashes of the two notices below.", FrameKind::NOTICE_DIGEST, digest, b""),
        frame("notice-certificate", of, FrameKind::NOTICE, certificate, b""),
        frame(
            "notice-statement",
            "The body above, signed by that authority.",
            FrameKind::NOTICE,
            statement,
            b"",
        ),
    ]
}

fn requests() -> Vec<Vector> {
    let asked = wire::CertifyBody {
        issuer: id_bytes(2),
        binding: Bytes::from_static(&[0xb1; 32]),
        name: "attic".into(),
    };
    let certify = wire::Certify { signed: signed_by(1, Domain::CERTIFY, &asked) };
    let certified = wire::Certified {
        chain: vec![der(CERTIFICATE)],
        authorities: vec![der(AUTHORITY)],
        is_closed: true,
        ..Default::default()
    };
    let refused =
        wire::Certified { refusal: 1, reason: "this ticket was used up".into(), ..Default::default() };
    let both = "The certificate above, and that of its authority. The mesh is closed.";
    vec![
        body("certify-body", "To the node of seed 02; the binding is 32 times b1.", asked),
        frame("certify", "The body above, signed with the key of seed 01.", FrameKind::CERTIFY, certify, b""),
        frame("certified", both, FrameKind::CERTIFIED, certified, b""),
        frame("certified-refused", "Refusal 1: the ticket was used up.", FrameKind::CERTIFIED, refused, b""),
    ]
}
