use super::*;

#[test]
fn a_duplicate_is_named_with_its_address() {
    let at = "[2001:db8::1]:4000".parse().ok();
    let refusal = Refusal::Duplicate(at);
    assert_eq!(Refusal::from_code(refusal.code(), &refusal.reason_text()), refusal);
    assert_eq!(Refusal::from_code(13, &Refusal::Duplicate(None).reason_text()), Refusal::Duplicate(None));
}

#[test]
fn codes_round_trip() {
    for code in 1..=20 {
        assert_eq!(Refusal::from_code(code, "why").code(), code);
    }
    for reason in [
        CloseReason::Shutdown,
        CloseReason::Idle,
        CloseReason::Evicted,
        CloseReason::Protocol,
        CloseReason::Revoked,
        CloseReason::GivenUp,
    ] {
        assert_eq!(CloseReason::from_code(u64::from(reason.code())), reason);
    }
}

#[test]
fn refusal_after_admission_round_trips() {
    for refusal in [Refusal::Expired, Refusal::UnknownAuthority, Refusal::Revoked] {
        assert_eq!(refusal_after_admission(&refusal.reason_text()), refusal);
    }
    assert_eq!(refusal_after_admission(""), Refusal::Revoked);
}

#[test]
fn refusals_round_trip_through_tls_alerts() {
    for refusal in [
        Refusal::SubjectMismatch,
        Refusal::KeyNotProven,
        Refusal::UnknownAuthority,
        Refusal::Expired,
        Refusal::Revoked,
    ] {
        let alert = rustls::AlertDescription::from(certificate_error(&refusal));
        assert_eq!(refusal_of_alert(u64::from(u8::from(alert))), refusal);
    }
}
