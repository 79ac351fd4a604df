//! Environment variables: which key each one sets, or was meant to set.

use super::hint::nearest;
use super::key::Key;
use super::schema::{KEYS, SECTIONS};

/// What all of them begin with.
pub(super) const PREFIX: &str = "MACULA_";

/// A second name for `MACULA_BOOTSTRAP_SEEDS`.
const SEEDS_ALIAS: &str = "MACULA_SEEDS";

/// Those that `macula_ctl` reads or gives to the programs that it runs, and those of this project's own tests.
const OURS: [&str; 8] =
    ["NODE", "CALLER", "LOCK_TOKEN", "CONSOLE_WEB", "UPDATE_DOCS", "VECTORS", "FUZZ_TARGET", "FUZZ_INPUTS"];

/// What people call keys, besides their names: as the options of `start`, and as other products do.
const OTHER_NAMES: [(&str, &str); 15] = [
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

/// Words by which a variable is about security, whatever else it is called: without it the node would be open.
const SECURITY: [(&str, &str); 6] = [
    ("crl", "quic.crl_file"),
    ("revocation", "quic.crl_file"),
    ("ca", "quic.ca_file"),
    ("cert", "quic.cert_file"),
    ("certs", "quic.cert_file"),
    ("certificate", "quic.cert_file"),
];

/// Words that a compose file may well have for itself, such as for the port that it maps.
const LOOSE: [&str; 4] = ["port", "host", "addr", "ip"];

/// The shortest key, without its section, that is recognised when it is mistyped: many words are like a short one.
const MISTYPED_BYTES_MIN: usize = 7;

/// What a variable that begins with [`PREFIX`] is.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Variable {
    /// It sets this key.
    Sets(&'static str),
    /// It sets nothing, and this was meant.
    Mistaken(String),
    /// It sets nothing, and may be for somebody else; this may have been meant.
    Odd(Option<String>),
    /// It is for somebody else.
    Others,
}

pub(super) fn understand(name: &str, value: &str) -> Variable {
    let written = name.strip_prefix(PREFIX).unwrap_or(name);
    if is_set_by_a_platform(written, value) {
        let section = written.split('_').next().unwrap_or_default().to_ascii_lowercase();
        let is_like_a_key = SECTIONS.iter().any(|(name, _)| *name == section);
        return if is_like_a_key { Variable::Odd(None) } else { Variable::Others };
    }
    if let Some(key) = KEYS.iter().find(|key| key.env() == name) {
        return Variable::Sets(key.name);
    }
    if name == SEEDS_ALIAS {
        return Variable::Sets("bootstrap.seeds");
    }
    if OURS.contains(&written) {
        return Variable::Others;
    }
    match meant(&written.to_ascii_lowercase()) {
        Some(meant) => Variable::Mistaken(meant),
        None => {
            let is_loose =
                written.rsplit('_').next().is_some_and(|word| LOOSE.contains(&&*word.to_lowercase()));
            Variable::Odd(is_loose.then(|| env_of("node.address")))
        }
    }
}

/// What Kubernetes sets for each service, and Docker for each link, in the name of the service: whoever calls one `macula` or
/// `macula-node` has them.
fn is_set_by_a_platform(written: &str, value: &str) -> bool {
    let begins_with_digit = |text: &str| text.starts_with(|c: char| c.is_ascii_digit());
    let written = format!("_{written}");
    written.contains("_SERVICE_HOST")
        || written.contains("_SERVICE_PORT")
        || written.contains("_ENV_")
        || written.split_once("_PORT_").is_some_and(|(_, port)| begins_with_digit(port))
        || written.ends_with("_PORT") && value.contains("://")
        || written.ends_with("_NAME") && value.starts_with('/')
}

/// The variable or option that was meant by one without its prefix, in small letters.
fn meant(written: &str) -> Option<String> {
    if written == "config" || written == "config_file" {
        return Some("start --config FILE".into());
    }
    let words = || written.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let spelled = words().collect::<Vec<_>>().join("_");
    let key = KEYS.iter().find(|key| key.field() == spelled || key.name.replace('.', "_") == spelled);
    let other = || OTHER_NAMES.iter().find(|(name, _)| *name == spelled).map(|(_, key)| *key);
    let about_security =
        || SECURITY.iter().find(|(word, _)| words().any(|one| one == *word)).map(|(_, key)| *key);
    let mistyped = || {
        let dotted = spelled.replacen('_', ".", 1);
        nearest(&dotted, KEYS.iter().map(|key| key.name)).or_else(|| {
            let long = KEYS.iter().map(Key::field).filter(|field| field.len() >= MISTYPED_BYTES_MIN);
            let field = nearest(&spelled, long)?;
            KEYS.iter().find(|key| key.field() == field).map(|key| key.name)
        })
    };
    key.map(|key| key.name).or_else(other).or_else(mistyped).or_else(about_security).map(env_of)
}

fn env_of(key: &str) -> String {
    KEYS.iter()
        .find(|known| known.name == key)
        .map(Key::env)
        .expect("the tables above name keys: a test looks them up")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_without_its_section_is_recognised() {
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
            let found = understand(&format!("MACULA_{name}"), "x");
            assert_eq!(found, Variable::Mistaken(right.into()), "{name}");
        }
    }

    #[test]
    fn every_field_alone_is_a_mistake_that_names_its_variable() {
        // Where several sections have a key of this name, the first one is meant.
        let is_first = |key: &&Key| {
            KEYS.iter().find(|other| other.field() == key.field()).is_some_and(|first| first.name == key.name)
        };
        for key in KEYS.iter().filter(is_first).filter(|key| key.name != "bootstrap.seeds") {
            let alone = format!("MACULA_{}", key.field().to_ascii_uppercase());
            assert_eq!(understand(&alone, "x"), Variable::Mistaken(key.env()), "{alone}");
        }
    }

    #[test]
    fn what_platforms_and_programs_set_is_theirs() {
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
            assert_eq!(understand(name, value), Variable::Others, "{name}");
        }
        assert_eq!(understand("MACULA_NODE_PORT", "udp://10.0.0.1:4000"), Variable::Odd(None));
        assert_eq!(understand("MACULA_NODE_NAME", "/web/macula-node"), Variable::Odd(None));
    }

    #[test]
    fn others_are_odd() {
        assert_eq!(understand("MACULA_FLAVOUR", "x"), Variable::Odd(None));
        assert_eq!(understand("MACULA_PORT", "4000"), Variable::Odd(Some("MACULA_NODE_ADDRESS".into())));
        assert_eq!(understand("MACULA_NODE_PORT", "4000"), Variable::Odd(Some("MACULA_NODE_ADDRESS".into())));
    }

    #[test]
    fn other_names_are_those_of_keys() {
        for (name, key) in OTHER_NAMES.iter().chain(&SECURITY) {
            assert!(KEYS.iter().any(|known| known.name == *key), "{name}: {key}");
        }
    }
}
