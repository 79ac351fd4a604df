//! Validation rules that go beyond the type and range of a single value.

use crate::Sections;
use crate::value::{service, tag};

/// A validation rule that may involve several keys.
pub(crate) struct Constraint {
    /// The keys involved. `rule` is worded from the perspective of the first.
    pub(crate) keys: &'static [&'static str],
    pub(crate) holds: fn(&Sections) -> bool,
    pub(crate) rule: &'static str,
}

pub(crate) const CONSTRAINTS: &[Constraint] = &[
    Constraint {
        keys: &["node.tags"],
        holds: |all| tag::have_distinct_names(&all.node.tags),
        rule: "no name may be given twice",
    },
    Constraint {
        keys: &["node.tags"],
        holds: |all| tag::fit_size_limit(&all.node.tags),
        rule: "names and values must have at most 512 bytes in total",
    },
    Constraint {
        keys: &["forward.services"],
        holds: |all| service::have_distinct_names(&all.forward.services),
        rule: "no name may be given twice",
    },
    Constraint {
        keys: &["node.port_mapping"],
        holds: |all| cfg!(feature = "port-mapping") || !all.node.port_mapping,
        rule: "the program must be built with the feature `port-mapping` of the crate `macula`",
    },
    Constraint {
        keys: &["quic.cert_file", "quic.key_file"],
        holds: |all| all.quic.cert_file.is_none() || all.quic.key_file.is_some(),
        rule: "a certificate needs its private key: set `quic.key_file` too",
    },
    Constraint {
        keys: &["quic.ca_file", "quic.cert_file"],
        holds: |all| all.quic.ca_file.is_none() || all.quic.cert_file.is_some(),
        rule: "a node that verifies peers needs a certificate itself: set `quic.cert_file` too",
    },
    Constraint {
        keys: &["quic.crl_file", "quic.ca_file"],
        holds: |all| all.quic.crl_file.is_none() || all.quic.ca_file.is_some(),
        rule: "a revocation list needs its authority: set `quic.ca_file` too",
    },
    Constraint {
        keys: &["admin.https_key_file", "admin.https_cert_file"],
        holds: |all| all.admin.https_key_file.is_none() || all.admin.https_cert_file.is_some(),
        rule: "a key needs its certificate: set `admin.https_cert_file` too",
    },
    Constraint {
        keys: &["gateway.key_file", "gateway.cert_file"],
        holds: |all| all.gateway.key_file.is_none() || all.gateway.cert_file.is_some(),
        rule: "a key needs its certificate: set `gateway.cert_file` too",
    },
    Constraint {
        keys: &["gateway.rsa_key_file", "gateway.rsa_cert_file"],
        holds: |all| all.gateway.rsa_key_file.is_none() || all.gateway.rsa_cert_file.is_some(),
        rule: "a key needs its certificate: set `gateway.rsa_cert_file` too",
    },
    Constraint {
        keys: &["gateway.client_crl_file", "gateway.client_ca_file"],
        holds: |all| all.gateway.client_crl_file.is_none() || all.gateway.client_ca_file.is_some(),
        rule: "a revocation list needs its CA: set `gateway.client_ca_file` too",
    },
    Constraint {
        keys: &["gateway.listeners", "gateway.client_ca_file"],
        holds: |all| {
            let mut methods = all.gateway.listeners.iter().filter_map(|listener| listener.methods);
            all.gateway.client_ca_file.is_some()
                || !methods.any(|methods| methods.certificate || methods.require_certificate)
        },
        rule: "client certificates need their CA: set `gateway.client_ca_file` too",
    },
    Constraint {
        keys: &["security.passphrase_file", "quic.cert_file"],
        holds: |all| all.security.passphrase_file.is_none() || all.quic.cert_file.is_none(),
        rule: "it has no effect with `quic.cert_file`: it protects the key of a mesh's own authority, and does not decrypt `quic.key_file`",
    },
    Constraint {
        keys: &["membership.suspect_timeout", "membership.protocol_period"],
        holds: |all| all.membership.suspect_timeout >= all.membership.protocol_period.saturating_mul(2),
        rule: "it must be at least twice `membership.protocol_period`, or a refutation cannot arrive in time",
    },
    Constraint {
        keys: &["platform.voters"],
        holds: |all| !all.platform.voters.is_multiple_of(2),
        rule: "it must be odd: an even number tolerates no more failures than the odd number below it",
    },
    Constraint {
        keys: &["routing.alpha", "routing.k"],
        holds: |all| all.routing.alpha <= all.routing.k,
        rule: "it must not exceed `routing.k`, the number of candidates in a lookup",
    },
];
