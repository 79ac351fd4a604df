use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, date_time_ymd};

use super::*;
use crate::quic::crypto::provider;
use crate::quic::testing::*;
use crate::{Identity, Trust};

/// Returns the warnings for `own` as of 1 January 2026.
fn warnings(trust: &Trust, own: &Identity) -> Vec<String> {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_767_225_600));
    let store =
        TrustStore::new(trust, own.chain(), provider().signature_verification_algorithms.all).unwrap();
    store.warnings(own.chain(), now).iter().map(ToString::to_string).collect()
}

fn trust(authority: &TestAuthority) -> Trust {
    Trust::Authority { roots: vec![authority.root.clone()], crls: Vec::new() }
}

#[test]
fn warnings_explain_refused_certificates() {
    let authority = TestAuthority::new(7);
    let other = TestAuthority::new(8);
    let own = |change: fn(&mut CertificateParams)| authority.issue_with(change);
    let usual = trust(&authority);
    let good = authority.issue(Dates::Good);
    for trust in [&usual, &Trust::Open] {
        assert_eq!(warnings(trust, &good), [""; 0]);
    }
    let of_node = Trust::Authority { roots: vec![good.chain()[0].clone()], crls: Vec::new() };
    let revoked =
        Trust::Authority { roots: vec![authority.root.clone()], crls: vec![authority.list(2026, &[&good])] };
    let late = authority.below(9, 9, |params| params.not_after = date_time_ymd(2025, 12, 31));
    for (trust, own, says) in [
        (
            &usual,
            own(|params| params.not_after = date_time_ymd(2025, 12, 31)),
            "it expired on 2025-12-31 00:00 UTC. Renew it",
        ),
        (
            &usual,
            own(|params| params.not_before = date_time_ymd(2026, 1, 2)),
            "it is not valid before 2026-01-02",
        ),
        (
            &usual,
            late.issue(Dates::Good),
            "the certificate of its authority `Authority 9` expired on 2025-12-31",
        ),
        (&usual, other.issue(Dates::Good), "`Authority 8` signed it, not `Authority 7`"),
        (&usual, TestAuthority::named_as(7, 8).issue(Dates::Good), "with another key"),
        (&of_node, good.clone(), "the configured authority is a node's certificate"),
        (&revoked, good.clone(), "it is revoked"),
        (
            &usual,
            own(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]),
            "`serverAuth`",
        ),
        (
            &usual,
            own(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
            "`clientAuth`",
        ),
        (&usual, own(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "CA:FALSE"),
    ] {
        let warnings = warnings(trust, &own);
        let is_said = |warning: &String| warning.starts_with("peers refuse") && warning.contains(says);
        assert!(warnings.len() == 1 && is_said(&warnings[0]), "{says}: {warnings:?}");
    }
}

#[test]
fn expiry_warning_starts_a_week_or_a_tenth_of_lifetime_ahead() {
    let authority = TestAuthority::new(7);
    let below = authority.below(9, 9, |params| params.not_after = date_time_ymd(2026, 1, 4));
    let lives = |from: (i32, u8, u8), until: (i32, u8, u8)| {
        authority.issue_with(|params| {
            params.not_before = date_time_ymd(from.0, from.1, from.2);
            params.not_after = date_time_ymd(until.0, until.1, until.2);
        })
    };
    for (own, ends) in [
        (lives((2025, 1, 5), (2026, 1, 5)), Some("2026-01-05")),
        (lives((2025, 1, 9), (2026, 1, 9)), None),
        (lives((2025, 12, 31), (2026, 1, 2)), None),
        (lives((2025, 12, 20), (2026, 1, 2)), Some("2026-01-02")),
        (below.issue(Dates::Good), Some("2026-01-04")),
    ] {
        let warnings = warnings(&trust(&authority), &own);
        assert_eq!(warnings.len(), usize::from(ends.is_some()), "{warnings:?}");
        assert!(ends.is_none_or(|ends| warnings[0].contains(&format!("valid until {ends}"))), "{warnings:?}");
    }
    assert_eq!(warnings(&Trust::Open, &Identity::generate()), [""; 0]);
}

#[test]
fn overdue_and_foreign_crls_warn_unless_superseded() {
    let authority = TestAuthority::new(7);
    let stranger = TestAuthority::new(8);
    let lists = |years: &[i32]| {
        let own = years.iter().map(|year| authority.list(*year, &[]));
        let crls = std::iter::once(stranger.list(2026, &[])).chain(own).collect();
        warnings(
            &Trust::Authority { roots: vec![authority.root.clone()], crls },
            &authority.issue(Dates::Good),
        )
    };
    let late = lists(&[2020, 2021]);
    assert!(late.len() == 2 && late[0].contains("list of `Authority 8` has no effect"), "{late:?}");
    assert!(late[1].contains("list of `Authority 7` was due on 2022-01-01"), "{late:?}");
    assert_eq!(lists(&[2020, 2026]).len(), 1);
}
