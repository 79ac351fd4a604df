//! Operator warnings about this node's certificate and revocation lists.
//!
//! The node verifies its own chain as a peer would, both as a client and as a server, using its own trust
//! settings.

use std::path::Path;
use std::time::Duration;

use macula_proto::NodeId;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::certificate::{display_name, validity};
use super::certificate_warning::CertificateWarning;
use super::trust::{Side, TrustStore};
use crate::{Refusal, credential};

/// Maximum time before expiry at which the warning starts.
const WARNING_PERIOD_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The warning period is at most the certificate's lifetime divided by this value.
const LIFETIME_DIVISOR: u64 = 10;
/// Maximum number of authorities listed in one message.
const NAMES_MAX: usize = 3;

impl TrustStore {
    /// Returns the warnings for this node's chain `own` and for the revocation lists.
    pub(crate) fn warnings(&self, own: &[CertificateDer<'_>], now: UnixTime) -> Vec<CertificateWarning> {
        let mut warnings: Vec<CertificateWarning> = self.check_own_chain(own, now).into_iter().collect();
        let lists = self.lists();
        for list in lists {
            let issuer = list.issuer();
            if !list.has_signer() {
                warnings.push(CertificateWarning::Foreign { issuer });
            } else if let Some(due) = list.overdue(now.as_secs())
                && !lists.iter().any(|other| list.is_replaced_by(other))
            {
                warnings.push(CertificateWarning::Overdue { issuer, due: due.to_string() });
            }
        }
        warnings
    }

    /// Checks whether peers refuse the chain now, or will within the warning period.
    fn check_own_chain(&self, own: &[CertificateDer<'_>], now: UnixTime) -> Option<CertificateWarning> {
        let (leaf, others) = own.split_first()?;
        let refused = |at: UnixTime| {
            let sides = [Side::Dialler, Side::Listener];
            sides.into_iter().find_map(|side| self.check(leaf, others, side, at).err())
        };
        if let Some(refusal) = refused(now) {
            let why = match refusal {
                Refusal::Expired => out_of_date(own, now.as_secs()),
                Refusal::UnknownAuthority => self.unknown_authority_advice(own),
                _ => advice(&refusal),
            };
            return Some(CertificateWarning::Refused { refusal, why, by: None });
        }
        let later = Duration::from_secs(now.as_secs()) + warning_period(leaf);
        refused(UnixTime::since_unix_epoch(later))?;
        let ends = own.iter().filter_map(validity).map(|(_, until)| until);
        let next = ends.filter(|until| until.unix_seconds() >= now.as_secs()).min()?;
        Some(CertificateWarning::Expiring(next.to_string()))
    }

    /// Explains why a chain does not lead to a configured authority.
    fn unknown_authority_advice(&self, own: &[CertificateDer<'_>]) -> String {
        let top = own.last().and_then(|top| EndEntityCert::try_from(top).ok());
        let signer = top.map(|top| display_name(top.issuer())).unwrap_or_default();
        let known: Vec<String> =
            self.authorities().iter().map(|known| display_name(&known.subject)).collect();
        let is_node = |name: &String| name.parse::<NodeId>().is_ok();
        if known.contains(&signer) {
            return format!(
                "`{signer}` signed it with another key, which does not belong to the configured authority. Have it signed with that key, or add the \
                 certificate of the other key to the authorities"
            );
        }
        if known.iter().all(is_node) {
            return format!(
                "`{signer}` signed it, but the configured authority is a node's certificate. Configure the certificate of `{signer}` instead"
            );
        }
        format!(
            "`{signer}` signed it, not `{}`. Have a configured authority sign it, or add `{signer}` to them. If `{signer}` is an \
             intermediate authority, append its certificate to the node's certificate file",
            known[..known.len().min(NAMES_MAX)].join("`, `")
        )
    }
}

/// Explains a refusal to the refused node's operator, with advice on how to fix it.
pub(super) fn advice(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Expired => {
            "it has expired, or is not valid yet. Renew it, or set the clock of the machine where it is wrong".into()
        }
        Refusal::Revoked => {
            "it is revoked: an operator has retired this site or shut it out. To return, it needs a new ticket or certificate, \
             with a new key if the old one may be compromised"
                .into()
        }
        Refusal::UnknownAuthority => {
            "it does not chain to any of their authorities. Have one of those sign it, or add its authority to theirs".into()
        }
        Refusal::BadCertificate(flaw) => format!("{flaw}. See docs/reference/certificates.md for how to create one"),
        other => format!("{other}. See docs/reference/certificates.md for how to create one"),
    }
}

/// Returns a warning if a server certificate in `file` is outside its validity period or expires soon.
///
/// Returns `None` if the dates are fine or the file cannot be read.
pub fn dates_warning(file: &Path) -> Option<String> {
    let chain = credential::certificates(&credential::read(file).ok()?).ok()?;
    let now = UnixTime::now().as_secs();
    let dates: Vec<_> = chain.iter().filter_map(validity).collect();
    if dates.iter().any(|(from, until)| now < from.unix_seconds() || now > until.unix_seconds()) {
        return Some(out_of_date(&chain, now));
    }
    let next = dates.into_iter().map(|(_, until)| until).min()?;
    let is_near = next.unix_seconds() < now + warning_period(chain.first()?).as_secs();
    is_near.then(|| format!("clients will refuse it after {next}"))
}

/// Describes the first certificate in a chain that is outside its validity period.
fn out_of_date(own: &[CertificateDer<'_>], now: u64) -> String {
    let flaw = own.iter().enumerate().find_map(|(at, certificate)| {
        let (from, until) = validity(certificate)?;
        let name =
            EndEntityCert::try_from(certificate).map(|it| display_name(it.subject())).unwrap_or_default();
        let whose = if at == 0 { "it".into() } else { format!("the certificate of its authority `{name}`") };
        if now < from.unix_seconds() {
            return Some(format!("{whose} is not valid before {from}"));
        }
        (now > until.unix_seconds()).then(|| format!("{whose} expired on {until}"))
    });
    let flaw = flaw.unwrap_or_else(|| "it is outside its validity period".into());
    format!("{flaw}. Renew it, or set this machine's clock if that is wrong")
}

/// Returns how long before expiry to warn. The period scales with the lifetime, so that short-lived
/// certificates do not warn constantly.
fn warning_period(certificate: &CertificateDer<'_>) -> Duration {
    let lifetime = validity(certificate)
        .map_or(0, |(from, until)| until.unix_seconds().saturating_sub(from.unix_seconds()));
    Duration::from_secs(lifetime / LIFETIME_DIVISOR).min(WARNING_PERIOD_MAX)
}

#[cfg(test)]
#[path = "warning_test.rs"]
mod tests;
