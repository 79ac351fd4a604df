use std::fs;
use std::time::Duration;

use super::*;
use crate::Identity;
use crate::credential::pem;
use crate::quic::testing::{Dates, TestAuthority};

/// A time in 2026.
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_780_000_000));

fn load(ca_file: &str, crl_file: Option<&[u8]>) -> Result<ClientAuthorities, TlsFileError> {
    let directory = tempfile::tempdir().unwrap();
    let ca_path = directory.path().join("ca");
    let crl_path = directory.path().join("crl");
    fs::write(&ca_path, ca_file).unwrap();
    fs::write(&crl_path, crl_file.unwrap_or_default()).unwrap();
    ClientAuthorities::load(&ca_path, crl_file.map(|_| crl_path.as_path()))
}

fn verify(authorities: &ClientAuthorities, client: &Identity) -> Result<(), CertificateError> {
    authorities.verify(&client.chain()[0], &client.chain()[1..], NOW)
}

#[test]
fn lists_apply_from_either_file() {
    let ca = TestAuthority::new(1);
    let lost = ca.issue(Dates::Good);
    let root = pem("CERTIFICATE", &ca.root);
    let list = ca.list(2026, &[&lost]);
    let both = format!("{root}{}", pem("X509 CRL", &list));
    for authorities in [load(&root, Some(&list[..])).unwrap(), load(&both, None).unwrap()] {
        assert_eq!(verify(&authorities, &lost), Err(CertificateError::Revoked));
        assert_eq!(verify(&authorities, &ca.issue(Dates::Good)), Ok(()));
        assert_eq!(authorities.warnings(NOW), [""; 0]);
    }
}

#[test]
fn expired_list_applies_and_warns() {
    let ca = TestAuthority::new(1);
    let lost = ca.issue(Dates::Good);
    let authorities = load(&pem("CERTIFICATE", &ca.root), Some(&ca.list(2020, &[&lost])[..])).unwrap();
    assert_eq!(verify(&authorities, &lost), Err(CertificateError::Revoked));
    assert_eq!(verify(&authorities, &ca.issue(Dates::Good)), Ok(()));
    assert!(authorities.warnings(NOW)[0].contains("expired on 2021-01-01"));
}

#[test]
fn list_of_an_intermediate_applies_once_a_client_presents_it() {
    let ca = TestAuthority::new(1);
    let intermediate = ca.below(2, 2, |_| ());
    let lost = intermediate.issue(Dates::Good);
    let lists = [ca.list(2026, &[]), intermediate.list(2026, &[&lost])].map(|list| pem("X509 CRL", &list));
    let authorities = load(&pem("CERTIFICATE", &ca.root), Some(lists.concat().as_bytes())).unwrap();
    assert!(authorities.warnings(NOW)[0].contains("`Authority 2` has no effect"));
    assert_eq!(verify(&authorities, &lost), Err(CertificateError::Revoked));
    assert_eq!(authorities.warnings(NOW), [""; 0]);
}

#[test]
fn revoked_intermediate_is_refused_even_if_the_ca_file_has_it() {
    let ca = TestAuthority::new(1);
    // A list names the serial number of an identity, so give that number to the intermediate.
    let listed = ca.issue(Dates::Good);
    let serial = crate::identity::certificate_params(&listed.id()).serial_number;
    let revoked = ca.below(2, 2, |params| params.serial_number = serial);
    let other = ca.below(3, 3, |_| ());
    let bundle = [&ca, &revoked, &other].map(|authority| pem("CERTIFICATE", &authority.root)).concat();
    let authorities = load(&bundle, Some(&ca.list(2026, &[&listed])[..])).unwrap();
    assert_eq!(verify(&authorities, &revoked.issue(Dates::Good)), Err(CertificateError::Revoked));
    assert_eq!(verify(&authorities, &other.issue(Dates::Good)), Ok(()));
    assert_eq!(verify(&authorities, &ca.issue(Dates::Good)), Ok(()));
}

#[test]
fn revocation_of_an_intermediate_covers_the_cas_below_it() {
    let ca = TestAuthority::new(1);
    let listed = ca.issue(Dates::Good);
    let serial = crate::identity::certificate_params(&listed.id()).serial_number;
    let revoked = ca.below(2, 2, |params| params.serial_number = serial);
    let child = revoked.below(3, 3, |_| ());
    let grandchild = child.below(4, 4, |_| ());
    // The replacement has the name of the revoked CA, and a new key.
    let replacement = ca.below(2, 5, |_| ());
    let unaffected = replacement.below(6, 6, |_| ());
    let bundle = [&ca, &revoked, &child, &grandchild, &replacement, &unaffected]
        .map(|authority| pem("CERTIFICATE", &authority.root))
        .concat();
    let authorities = load(&bundle, Some(&ca.list(2026, &[&listed])[..])).unwrap();
    for issuer in [&child, &grandchild] {
        assert_eq!(verify(&authorities, &issuer.issue(Dates::Good)), Err(CertificateError::Revoked));
    }
    assert_eq!(verify(&authorities, &unaffected.issue(Dates::Good)), Ok(()));
}

#[test]
fn unusable_list_is_an_error_of_its_file() {
    let root = pem("CERTIFICATE", &TestAuthority::new(1).root);
    let same_name = TestAuthority::named_as(1, 2).list(2026, &[]);
    for (content, cause) in [
        (&same_name[..], "no client CA signed it"),
        (root.as_bytes(), "expected a revocation list"),
        (&b""[..], "it is empty"),
    ] {
        let error = load(&root, Some(content)).unwrap_err();
        assert!(error.path.ends_with("crl") && error.cause.contains(cause), "{error}");
    }
}
