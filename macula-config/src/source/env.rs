//! Maps environment variables to keys, and detects misspelled ones.

use crate::hint::nearest;
use crate::schema::key::Key;
use crate::schema::{KEYS, SECTIONS};

pub(super) const PREFIX: &str = "MACULA_";

/// An alias for `MACULA_BOOTSTRAP_SEEDS`.
const SEEDS_ALIAS: &str = "MACULA_SEEDS";

/// Variables that are not keys, but are used by `macula_ctl`, its child processes or this project's tests.
const RESERVED: [&str; 10] = [
    "NODE",
    "SLASHES",
    "CALLER",
    "CALLER_USER",
    "LOCK_TOKEN",
    "CONSOLE_WEB",
    "UPDATE_DOCS",
    "VECTORS",
    "FUZZ_TARGET",
    "FUZZ_INPUTS",
];

/// Names that users are likely to try for a key, taken from options of `start` and from other products.
const ALIASES: [(&str, &str); 15] = [
    ("policy", "security.policy_file"),
    ("listen", "node.address"),
    ("join", "bootstrap.seeds"),
    ("seed", "bootstrap.seeds"),
    ("peers", "bootstrap.seeds"),
    ("realm", "node.realms"),
    ("tag", "node.tags"),
    ("data", "node.data_dir"),
    ("state_dir", "node.data_dir"),
    ("log", "log.level"),
    ("loglevel", "log.level"),
    ("key", "quic.key_file"),
    ("private_key", "quic.key_file"),
    ("tls_key", "quic.key_file"),
    ("ssl_key", "quic.key_file"),
];

/// Words that mark a variable as security-related. Ignoring such a variable could leave the node open, so it
/// is an error.
const SECURITY_WORDS: [(&str, &str); 6] = [
    ("crl", "quic.crl_file"),
    ("revocation", "quic.crl_file"),
    ("ca", "quic.ca_file"),
    ("cert", "quic.cert_file"),
    ("certs", "quic.cert_file"),
    ("certificate", "quic.cert_file"),
];

/// Suffixes that a Compose file may use for its own purposes, such as a port mapping. These only cause a
/// warning.
const ADDRESS_WORDS: [&str; 4] = ["port", "host", "addr", "ip"];

/// Minimum length of a field name for fuzzy matching without a section. Shorter names resemble too many
/// unrelated words.
const MISTYPED_BYTES_MIN: usize = 7;

/// The meaning of a variable that starts with [`PREFIX`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Variable {
    /// The variable sets this key.
    Sets(&'static str),
    /// The variable is an error, and this is the suggested replacement.
    Misspelled(String),
    /// The variable is ignored with a warning, optionally with a suggestion.
    Suspicious(Option<String>),
    /// The variable belongs to another program and is ignored silently.
    Foreign,
}

pub(super) fn classify(name: &str, value: &str) -> Variable {
    let written = name.strip_prefix(PREFIX).unwrap_or(name);
    if is_platform_variable(written, value) {
        let section = written.split('_').next().unwrap_or_default().to_ascii_lowercase();
        let is_like_a_key = SECTIONS.iter().any(|(name, _)| *name == section);
        return if is_like_a_key { Variable::Suspicious(None) } else { Variable::Foreign };
    }
    if let Some(key) = KEYS.iter().find(|key| key.env() == name) {
        return Variable::Sets(key.name);
    }
    if name == SEEDS_ALIAS {
        return Variable::Sets("bootstrap.seeds");
    }
    if RESERVED.contains(&written) {
        return Variable::Foreign;
    }
    match suggestion(&written.to_ascii_lowercase()) {
        Some(suggestion) => Variable::Misspelled(suggestion),
        None => {
            let is_address =
                written.rsplit('_').next().is_some_and(|word| ADDRESS_WORDS.contains(&&*word.to_lowercase()));
            Variable::Suspicious(is_address.then(|| env_of("node.address")))
        }
    }
}

/// Returns whether Kubernetes or Docker generated the variable for a service or link named `macula`,
/// `macula-node` or similar.
fn is_platform_variable(written: &str, value: &str) -> bool {
    let begins_with_digit = |text: &str| text.starts_with(|c: char| c.is_ascii_digit());
    let written = format!("_{written}");
    written.contains("_SERVICE_HOST")
        || written.contains("_SERVICE_PORT")
        || written.contains("_ENV_")
        || written.split_once("_PORT_").is_some_and(|(_, port)| begins_with_digit(port))
        || written.ends_with("_PORT") && value.contains("://")
        || written.ends_with("_NAME") && value.starts_with('/')
}

/// Suggests the intended variable or option, given a lower-case name without the prefix.
fn suggestion(written: &str) -> Option<String> {
    if written == "config" || written == "config_file" {
        return Some("start --config FILE".into());
    }
    let words = || written.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let spelled = words().collect::<Vec<_>>().join("_");
    let key = KEYS.iter().find(|key| key.field() == spelled || key.name.replace('.', "_") == spelled);
    let alias = ALIASES.iter().find(|(name, _)| *name == spelled).map(|(_, key)| *key);
    let about_security =
        || SECURITY_WORDS.iter().find(|(word, _)| words().any(|one| one == *word)).map(|(_, key)| *key);
    let mistyped = || {
        let dotted = spelled.replacen('_', ".", 1);
        nearest(&dotted, KEYS.iter().map(|key| key.name)).or_else(|| {
            let long = KEYS.iter().map(Key::field).filter(|field| field.len() >= MISTYPED_BYTES_MIN);
            let field = nearest(&spelled, long)?;
            KEYS.iter().find(|key| key.field() == field).map(|key| key.name)
        })
    };
    alias.or(key.map(|key| key.name)).or_else(mistyped).or_else(about_security).map(env_of)
}

fn env_of(key: &str) -> String {
    KEYS.iter()
        .find(|candidate| candidate.name == key)
        .map(Key::env)
        .expect("the alias tables contain only valid keys")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_variables_get_suggestions() {
        for (name, right) in [
            ("CA_FILE", "MACULA_QUIC_CA_FILE"),
            ("CERT_FILE", "MACULA_QUIC_CERT_FILE"),
            ("DATA_DIR", "MACULA_NODE_DATA_DIR"),
            ("DATADIR", "MACULA_NODE_DATA_DIR"),
            ("NAME", "MACULA_NODE_NAME"),
            ("K", "MACULA_ROUTING_K"),
            ("LISTEN", "MACULA_NODE_ADDRESS"),
            ("JOIN", "MACULA_BOOTSTRAP_SEEDS"),
            ("REALM", "MACULA_NODE_REALMS"),
            ("TAG", "MACULA_NODE_TAGS"),
            ("LOG", "MACULA_LOG_LEVEL"),
            ("CONFIG", "start --config FILE"),
            ("TLS_CA_FILE", "MACULA_QUIC_CA_FILE"),
            ("ROOT_CA", "MACULA_QUIC_CA_FILE"),
            ("SSL_CERT", "MACULA_QUIC_CERT_FILE"),
            ("KEY", "MACULA_QUIC_KEY_FILE"),
            ("ROUTNG_ALPHA", "MACULA_ROUTING_ALPHA"),
            ("NODE__NAME", "MACULA_NODE_NAME"),
            ("quic.ca_file", "MACULA_QUIC_CA_FILE"),
        ] {
            let found = classify(&format!("MACULA_{name}"), "x");
            assert_eq!(found, Variable::Misspelled(right.into()), "{name}");
        }
    }

    #[test]
    fn field_without_section_suggests_full_name() {
        // If several sections have this field, the first is suggested.
        let is_first = |key: &&Key| {
            KEYS.iter().find(|other| other.field() == key.field()).is_some_and(|first| first.name == key.name)
        };
        let has_no_alias = |key: &&Key| !["bootstrap.seeds", "tunnel.listen"].contains(&key.name);
        for key in KEYS.iter().filter(is_first).filter(has_no_alias) {
            let alone = format!("MACULA_{}", key.field().to_ascii_uppercase());
            assert_eq!(classify(&alone, "x"), Variable::Misspelled(key.env()), "{alone}");
        }
    }

    #[test]
    fn platform_and_reserved_variables_are_ignored() {
        for (name, value) in [
            ("MACULA_SERVICE_HOST", "10.0.0.1"),
            ("MACULA_SERVICE_PORT_QUIC", "4000"),
            ("MACULA_PORT", "udp://10.0.0.1:4000"),
            ("MACULA_PORT_4000_UDP_ADDR", "10.0.0.1"),
            ("MACULA_CA_SERVICE_HOST", "10.0.0.1"),
            ("MACULA_CA_PORT", "tcp://10.0.0.1:443"),
            ("MACULA_NAME", "/web/macula"),
            ("MACULA_ENV_CA_FILE", "x"),
            ("MACULA_NODE", "edge"),
            ("MACULA_LOCK_TOKEN", "1.7"),
        ] {
            assert_eq!(classify(name, value), Variable::Foreign, "{name}");
        }
        assert_eq!(classify("MACULA_NODE_PORT", "udp://10.0.0.1:4000"), Variable::Suspicious(None));
        assert_eq!(classify("MACULA_NODE_NAME", "/web/macula-node"), Variable::Suspicious(None));
    }

    #[test]
    fn unknown_variables_are_suspicious() {
        assert_eq!(classify("MACULA_FLAVOUR", "x"), Variable::Suspicious(None));
        assert_eq!(classify("MACULA_PORT", "4000"), Variable::Suspicious(Some("MACULA_NODE_ADDRESS".into())));
        assert_eq!(
            classify("MACULA_NODE_PORT", "4000"),
            Variable::Suspicious(Some("MACULA_NODE_ADDRESS".into()))
        );
    }

    #[test]
    fn aliases_refer_to_existing_keys() {
        for (name, key) in ALIASES.iter().chain(&SECURITY_WORDS) {
            assert!(KEYS.iter().any(|candidate| candidate.name == *key), "{name}: {key}");
        }
    }
}
