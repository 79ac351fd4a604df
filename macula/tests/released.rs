//! Checks that every released configuration key and environment variable still accepts its boundary values.

#![allow(deprecated)]

use macula::config::{Origin, RawConfig};

/// One line per value: key, variable, value. Each release lists the keys that it added.
const RELEASED: &str = concat!(
    include_str!("released/config-fb0b506.txt"),
    include_str!("released/config-09837065.txt"),
    include_str!("released/config-5d18abd9.txt"),
    include_str!("released/config-b024921c.txt"),
    include_str!("released/config-91fb3ceb.txt"),
    include_str!("released/config-0ac59d83.txt"),
);

/// Keys that are only valid together with others.
const FILES: [&str; 10] = [
    "MACULA_QUIC_CERT_FILE",
    "MACULA_QUIC_KEY_FILE",
    "MACULA_QUIC_CA_FILE",
    "MACULA_QUIC_CRL_FILE",
    "MACULA_ADMIN_HTTPS_CERT_FILE",
    "MACULA_ADMIN_HTTPS_KEY_FILE",
    "MACULA_GATEWAY_CERT_FILE",
    "MACULA_GATEWAY_KEY_FILE",
    "MACULA_GATEWAY_RSA_CERT_FILE",
    "MACULA_GATEWAY_CLIENT_CA_FILE",
];

#[test]
fn released_keys_and_variables_accept_released_values() {
    let mut refused = Vec::new();
    for line in RELEASED.lines() {
        let (key, rest) = line.split_once(' ').unwrap();
        let (variable, value) = rest.split_once(' ').unwrap();
        let section = key.split_once('.').unwrap().0.to_uppercase();
        let related = || FILES.into_iter().filter(|name| name.starts_with(&format!("MACULA_{section}_")));
        let files = || RawConfig::new().env_from(related().map(|name| (name.into(), "/a/path".into())));
        let from_program = files().set(key, value).build();
        let from_environment = files().env_from([(variable.into(), value.into())]).build();
        if let Err(error) = from_program.as_ref().and(from_environment.as_ref()) {
            refused.push(format!("{line}: {error}"));
            continue;
        }
        let is_set = from_environment.unwrap().entries().iter().any(|entry| {
            entry.key.name == key && matches!(&entry.origin, Origin::Env(name) if name == variable)
        });
        assert!(is_set, "{variable} does not set {key}");
    }
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}
