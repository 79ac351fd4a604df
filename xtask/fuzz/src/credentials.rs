//! Targets for certificates, keys, revocation lists, tickets and sealed values.

use data_encoding::{BASE32_NOPAD, BASE64};
use macula::mesh::Ticket;
use macula_proto::Key;
use macula_transport::{
    Authority, CertificateDer, ChainChecker, Claims, Identity, RealmKey, Trust, certificate_key,
    certificate_name, certificates_pem, fuzzing, issuer_name, subject_name, version_one_key,
};
use sha2::{Digest as _, Sha256};

use crate::Target;
use crate::inputs::{Inputs, as_text, contents};
use crate::proto::parses;

pub(crate) const TARGETS: &[Target] = &[
    Target::new("credential-files", file, samples),
    Target::new("certificates", document, || samples().iter().filter_map(|pem| der(pem)).collect()),
    Target::new("tickets", ticket, || {
        let content = [&[7; 48][..], &[4, 192, 0, 2, 1, 15, 160], &[6; 19]].concat();
        vec![ticket_text(&content).into(), content]
    }),
    Target::new("sealed-values", sealed, || vec![REALM_KEY.seal(&PLACE, b"value").into()]),
];

const AUTHORITY: &[u8] = include_bytes!("../../../macula-transport/src/credential/samples/authority.pem");
const NODE: &[u8] = include_bytes!("../../../macula-transport/src/credential/samples/node.pem");
const NODE_KEY: &[u8] = include_bytes!("../../../macula-transport/src/credential/samples/ed25519.key");

const REALM_KEY: RealmKey = RealmKey::from_bytes([1; 32]);
const PLACE: Key = Key::from_bytes([2; 32]);

fn samples() -> Inputs {
    contents("../../macula-transport/src/credential/samples")
}

fn der(pem: &[u8]) -> Option<Vec<u8>> {
    let lines = str::from_utf8(pem).ok()?.lines().filter(|line| !line.starts_with('-'));
    BASE64.decode(lines.collect::<String>().as_bytes()).ok()
}

/// Loads the input as each kind of credential file, and checks that certificates round-trip through PEM.
fn file(input: &[u8]) -> bool {
    let shown = |error: &dyn std::error::Error| error.to_string();
    let _ = Identity::from_pem(input, NODE_KEY).map(|it| it.certificate()).map_err(|error| shown(&error));
    let _ = Identity::from_pem(NODE, input).map_err(|error| shown(&error));
    let _ = Authority::from_pem(input, NODE_KEY).map_err(|error| shown(&error));
    let _ = Trust::authority_from_pem(AUTHORITY, input).and_then(|trust| ChainChecker::new(&trust));
    let Ok(Trust::Authority { roots, .. }) = Trust::authority_from_pem(input, &[]) else { return false };
    let again = Trust::authority_from_pem(certificates_pem(&roots).as_bytes(), &[]);
    assert!(matches!(again, Ok(Trust::Authority { roots: again, .. }) if again == roots));
    true
}

/// Parses DER as presented by peers or stored in files.
fn document(input: &[u8]) -> bool {
    let certificate = CertificateDer::from(input);
    let _ = (certificate_name(&certificate), issuer_name(&certificate), certificate_key(&certificate));
    let _ = (subject_name(input), version_one_key(input), fuzzing::encrypted_key(input));
    for authorities in [AUTHORITY, input] {
        let checker = Trust::authority_from_pem(authorities, &[]).and_then(|trust| ChainChecker::new(&trust));
        let _ = checker.map(|checker| checker.check(std::slice::from_ref(&certificate)));
    }
    file(input) & Claims::of(&certificate).is_some()
}

/// Parses the input as a ticket, both directly and encoded with a valid checksum.
fn ticket(input: &[u8]) -> bool {
    as_text(input, parses::<Ticket>) | parses::<Ticket>(&ticket_text(input))
}

fn ticket_text(content: &[u8]) -> String {
    format!("macula1{}", BASE32_NOPAD.encode(&[content, &Sha256::digest(content)[..4]].concat()))
}

/// Checks that sealed values round-trip, and that only correctly sealed input opens.
fn sealed(input: &[u8]) -> bool {
    assert_eq!(REALM_KEY.open(&PLACE, &REALM_KEY.seal(&PLACE, input)).as_deref(), Some(input));
    REALM_KEY.open(&PLACE, input).inspect(|value| assert_eq!(REALM_KEY.seal(&PLACE, value), input)).is_some()
}
