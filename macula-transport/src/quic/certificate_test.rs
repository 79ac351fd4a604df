use super::*;
use crate::identity::{CertificateKey, certificate_params};
use crate::{Authority, ChainChecker, Identity, Trust};
use proptest::prelude::*;

#[test]
fn a_self_signed_certificate_names_the_id_of_its_key() {
    let identity = Identity::generate();
    let (key, subject_matches) = key_and_subject(&identity.chain()[0]).unwrap();
    assert_eq!(key.node_id(), identity.id());
    assert!(subject_matches);
}

#[test]
fn the_dates_are_those_of_the_certificate() {
    let (from, until) = validity(&Identity::generate().chain()[0]).unwrap();
    assert_eq!([from, until].map(|date| date.to_string()), ["1970-01-01 00:00 UTC", "4096-01-01 00:00 UTC"]);
}

#[test]
fn a_date_before_1970_is_explained() {
    let authority = Authority::generate("home");
    let mut params = certificate_params(&authority.secret().node_id());
    params.not_before = rcgen::date_time_ymd(1969, 12, 31);
    let certificate = params.self_signed(&CertificateKey::new(authority.secret())).unwrap();
    let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
    let refusal = ChainChecker::new(&trust).unwrap().check(&[certificate.der().clone()]).unwrap_err();
    assert!(refusal.to_string().contains("before 1970"), "{refusal}");
}

proptest! {
    #[test]
    fn arbitrary_input_does_not_panic(bytes: Vec<u8>) {
        let certificate = CertificateDer::from(bytes);
        let _ = validity(&certificate);
        let _ = key_and_subject(&certificate);
        let _ = (may_certify(&certificate), key_identifier(&certificate));
    }
}
