//! Wire codes for refusals and close reasons: TLS alerts, QUIC close codes and WELCOME codes.
//!
//! ```text
//!   application close code   0 shutdown · 1 idle · 2 evicted · 3 protocol · 4 revoked · 5 abandoned dial
//!                            6 lost · 7 declared dead ·
//!                            0x100 + refusal code
//!   transport close code     0x100 + TLS alert (RFC 9001 §4.8)
//! ```

use macula_proto::limits::HEADER_BYTES_MAX;
use quinn::{ConnectionError, VarInt};
use rustls::CertificateError;

use crate::{CloseReason, Refusal};

/// Offset of refusal codes among the application close codes.
const REFUSAL_BASE: u64 = 0x100;
/// Offset of TLS alerts among the QUIC transport error codes (RFC 9001 §4.8).
const ALERT_BASE: u64 = 0x100;
/// CONNECTION_REFUSED (RFC 9000 §20.1).
const CONNECTION_REFUSED: u64 = 0x2;
/// Close code for a connection that was abandoned before its hello, for example because a parallel attempt to
/// another address succeeded first.
pub(crate) const ABANDONED: u32 = 5;
/// Maximum length of a refusal's reason on the wire, in bytes.
const REASON_BYTES_MAX: usize = 256;
const _: () = assert!(REASON_BYTES_MAX < HEADER_BYTES_MAX);

impl Refusal {
    /// Returns the code sent in a WELCOME frame, where 0 means accepted.
    pub(crate) const fn code(&self) -> u32 {
        match self {
            Self::SubjectMismatch => 1,
            Self::KeyNotProven => 2,
            Self::BadCertificate(_) => 3,
            Self::UnknownAuthority => 4,
            Self::Expired => 5,
            Self::Revoked => 6,
            Self::TamperedHello => 7,
            Self::Version => 8,
            Self::Realm => 9,
            Self::Policy(_) => 10,
            Self::Full => 11,
            Self::Crossed => 12,
            Self::Duplicate(_) => 13,
            Self::Cloned => 14,
            Self::Unknown { code, .. } => *code,
        }
    }

    pub(crate) fn from_code(code: u32, reason: &str) -> Self {
        let reason: String = reason.chars().take(REASON_BYTES_MAX).collect();
        match code {
            1 => Self::SubjectMismatch,
            2 => Self::KeyNotProven,
            3 => Self::BadCertificate(reason),
            4 => Self::UnknownAuthority,
            5 => Self::Expired,
            6 => Self::Revoked,
            7 => Self::TamperedHello,
            8 => Self::Version,
            9 => Self::Realm,
            10 => Self::Policy(reason),
            11 => Self::Full,
            12 => Self::Crossed,
            // The reason text ends with the address.
            13 => Self::Duplicate(reason.rsplit(' ').next().and_then(|at| at.parse().ok())),
            14 => Self::Cloned,
            code => Self::Unknown { code, reason },
        }
    }

    /// Returns whether the refusal concerns the refused node's certificate.
    pub(crate) const fn is_of_certificate(&self) -> bool {
        matches!(
            self,
            Self::SubjectMismatch
                | Self::KeyNotProven
                | Self::BadCertificate(_)
                | Self::UnknownAuthority
                | Self::Expired
                | Self::Revoked
        )
    }

    /// Returns the human-readable text that is sent with the code, truncated to 256 bytes.
    pub(crate) fn reason_text(&self) -> String {
        let mut reason_text = match self {
            Self::BadCertificate(cause) | Self::Policy(cause) => cause.clone(),
            other => other.to_string(),
        };
        while reason_text.len() > REASON_BYTES_MAX {
            reason_text.pop();
        }
        reason_text
    }

    /// Returns the label value for metrics.
    pub(crate) const fn label(&self) -> &'static str {
        match self {
            Self::SubjectMismatch => "subject_mismatch",
            Self::KeyNotProven => "key_not_proven",
            Self::BadCertificate(_) => "bad_certificate",
            Self::UnknownAuthority => "unknown_authority",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::TamperedHello => "tampered_hello",
            Self::Version => "version",
            Self::Realm => "realm",
            Self::Policy(_) => "policy",
            Self::Full => "full",
            Self::Crossed => "crossed",
            Self::Duplicate(_) => "duplicate",
            Self::Cloned => "cloned",
            Self::Unknown { .. } => "unknown",
        }
    }

    pub(crate) fn close_code(&self) -> VarInt {
        VarInt::from_u32(self.code().saturating_add(REFUSAL_BASE as u32))
    }
}

/// Returns the rustls error whose TLS alert represents `refusal`.
pub(crate) fn certificate_error(refusal: &Refusal) -> CertificateError {
    match refusal {
        Refusal::SubjectMismatch => CertificateError::NotValidForName,
        Refusal::KeyNotProven => CertificateError::BadSignature,
        Refusal::UnknownAuthority => CertificateError::UnknownIssuer,
        Refusal::Expired => CertificateError::Expired,
        Refusal::Revoked => CertificateError::Revoked,
        _ => CertificateError::InvalidPurpose,
    }
}

/// Maps a peer's TLS alert (RFC 8446 §6.2) to a refusal.
fn refusal_of_alert(alert: u64) -> Refusal {
    match alert {
        42 => Refusal::SubjectMismatch,
        43 => Refusal::BadCertificate("the peer cannot use it".into()),
        44 => Refusal::Revoked,
        45 => Refusal::Expired,
        46 => Refusal::BadCertificate("the peer found it unacceptable".into()),
        48 => Refusal::UnknownAuthority,
        51 => Refusal::KeyNotProven,
        116 => Refusal::BadCertificate("the peer requires a certificate".into()),
        70 | 120 => Refusal::Version,
        other => Refusal::Unknown { code: other as u32, reason: "TLS alert".into() },
    }
}

/// Parses the refusal with which a peer closed an established connection. Older versions send no reason, in
/// which case a revocation is assumed.
///
/// The reason is matched by its text, so the messages of these refusals are part of the wire format.
fn refusal_after_admission(reason: &str) -> Refusal {
    let others = [Refusal::Expired, Refusal::UnknownAuthority];
    others.into_iter().find(|refusal| refusal.reason_text() == reason).unwrap_or(Refusal::Revoked)
}

/// Extracts the peer's refusal from a connection error, if there is one.
pub(crate) fn refusal_of(error: &ConnectionError) -> Option<Refusal> {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            let code = close.error_code.into_inner();
            let reason = String::from_utf8_lossy(&close.reason);
            if code == u64::from(CloseReason::Revoked.code()) {
                return Some(refusal_after_admission(&reason));
            }
            let code = code.checked_sub(REFUSAL_BASE)?;
            Some(Refusal::from_code(u32::try_from(code).unwrap_or(u32::MAX), &reason))
        }
        ConnectionError::ConnectionClosed(close) => match u64::from(close.error_code) {
            CONNECTION_REFUSED => Some(Refusal::Full),
            code => {
                (ALERT_BASE..ALERT_BASE + 0x100).contains(&code).then(|| refusal_of_alert(code - ALERT_BASE))
            }
        },
        // Of the local TLS errors, only `no_application_protocol` corresponds to a refusal.
        ConnectionError::TransportError(error) if u64::from(error.code) == ALERT_BASE + 120 => {
            Some(Refusal::Version)
        }
        ConnectionError::VersionMismatch => Some(Refusal::Version),
        _ => None,
    }
}

impl CloseReason {
    /// Returns the application close code.
    pub(crate) const fn code(self) -> u32 {
        match self {
            Self::Shutdown => 0,
            Self::Idle => 1,
            Self::Evicted => 2,
            Self::Protocol => 3,
            Self::Revoked => 4,
            Self::TimedOut | Self::Lost => 6,
            Self::GivenUp => 7,
        }
    }

    /// Maps a peer's application close code to a reason.
    pub(crate) const fn from_code(code: u64) -> Self {
        match code {
            0 => Self::Shutdown,
            1 => Self::Idle,
            2 => Self::Evicted,
            3 => Self::Protocol,
            4 => Self::Revoked,
            7 => Self::GivenUp,
            _ => Self::Lost,
        }
    }

    /// Returns the reason for a close that this node did not initiate.
    pub(crate) fn of(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::ApplicationClosed(close) => Self::from_code(close.error_code.into_inner()),
            ConnectionError::TimedOut => Self::TimedOut,
            ConnectionError::TransportError(_)
            | ConnectionError::ConnectionClosed(_)
            | ConnectionError::VersionMismatch => Self::Protocol,
            ConnectionError::Reset | ConnectionError::CidsExhausted | ConnectionError::LocallyClosed => {
                Self::Lost
            }
        }
    }
}

#[cfg(test)]
#[path = "codes_test.rs"]
mod tests;
