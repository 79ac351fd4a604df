//! Fuzz targets for operator input: configuration, policies, seeds, users and links.

use macula::authorization::{Permission, Policy, Principal, Right};
use macula::bootstrap::Seed;
use macula::config::{Config, KEYS, RawConfig, Tag, Value, decoded};
use macula::pubsub::Pattern;
use macula::{Name, Realm};
use macula_gateway::fuzzing::{CoreDecoders, LinkDecoders};
use macula_proto::spelling::push_level;

use crate::Target;
use crate::inputs::{Inputs, as_text, examples, texts};
use crate::proto::parses;

pub(crate) const TARGETS: &[Target] = &[
    Target::new("config-file", config_file, config_files),
    Target::new("config-variable", |input| as_text(input, variable), variables),
    Target::new("policy", |input| as_text(input, policy), || examples("reference/policy.md")),
    Target::new(
        "policy-templates",
        |input| as_text(input, template),
        || texts(&["a/{user}/#\nanna\nphone", "+.{client}\n*\nb.#", "a.{user}.{client}\nanonymous\n/"]),
    ),
    Target::new(
        "words",
        |input| as_text(input, word),
        || {
            texts(&[
                "example.org:4000",
                "[2001:db8::1]:4000",
                "192.0.2.1",
                "zone=east",
                "user:anna",
                "role:a",
            ])
        },
    ),
    Target::new(
        "users-file",
        |input| as_text(input, CoreDecoders::users_file),
        || texts(&[&format!("# users\nanna:$7$101$c2FsdA==${0}==\nbo:$6$c2FsdA==${0}==", "A".repeat(86))]),
    ),
    Target::new(
        "password-hashes",
        |input| as_text(input, CoreDecoders::password_hash),
        || {
            let hash = "A".repeat(86);
            texts(&[
                &format!("$6$c2FsdA==${hash}=="),
                &format!("$7$101$c2FsdA==${hash}=="),
                &format!("$argon2id$v=19$m=47104,t=1,p=1${hash}${hash}"),
            ])
        },
    ),
    Target::new(
        "bridge-mappings",
        |input| as_text(input, LinkDecoders::bridge_mapping),
        || texts(&["+/state/#\nhome/\nhouse 1/\nhome/Küche/state", "\nalarm\nsiren\nalarm", "#\n\n$a/\nb"]),
    ),
    Target::new(
        "links-file",
        |input| as_text(input, LinkDecoders::links_file),
        || {
            texts(&[
                "[a]\nurl = 'http://[::1]:80/'\nsend = ['a.#']\nreceive = 'b.*'\nprefix = 'c'\nprefix_there = 'd'",
                "[a]\nurl = 'wss://b'\nuser = 'c'\nrealm = 'd'\nrealm_there = 'e'\noffer = ['f']\ncall = ['g']",
                "[bridge.a]\nurl = 'mqtt://b:1'\nprotocol = '5'\nstate_topic = 'c/d'\ntopics = [{ filter = '#', qos = 1 }]",
            ])
        },
    ),
];

/// Parses a configuration file in UTF-8 or UTF-16.
fn config_file(input: &[u8]) -> bool {
    decoded(input).is_ok_and(|text| config(Config::builder().text("macula.toml", &text)))
}

fn config_files() -> Inputs {
    let file = |key: &macula::config::Key| {
        format!("[{}]\n{} = {}\n", key.section(), key.field(), key.default_value()).into_bytes()
    };
    let utf16 = "\u{feff}[log]\nlevel = 'debug'".encode_utf16().flat_map(u16::to_le_bytes).collect();
    KEYS.iter().map(file).chain([utf16]).collect()
}

/// Parses an environment variable given as `NAME=VALUE`.
fn variable(text: &str) -> bool {
    text.split_once('=')
        .is_some_and(|(name, value)| config(Config::builder().env_from([(name.into(), value.into())])))
}

fn variables() -> Inputs {
    KEYS.iter().map(|key| format!("{}={}", key.env(), key.default.unwrap_or("a")).into_bytes()).collect()
}

/// Checks that errors can be displayed and that displayed values parse back unchanged.
fn config(raw: RawConfig) -> bool {
    let Ok(config) = raw.build().map_err(|errors| errors.to_string()) else { return false };
    let mut entries = config.entries();
    entries.retain(|entry| entry.origin != macula::config::Origin::Default && entry.value != Value::Unset);
    let file: Vec<_> = entries.iter().map(|entry| format!("{} = {}", entry.key.name, entry.value)).collect();
    let again = Config::builder().text("macula.toml", &file.join("\n")).build();
    let again = again.unwrap_or_else(|errors| panic!("{file:?}: {errors}"));
    for entry in entries {
        assert_eq!(again.get(entry.key.name).ok(), Some(entry.value));
    }
    true
}

/// Checks that `explain` agrees with `allows`, and that a right on a pattern covers the names that match it.
fn policy(text: &str) -> bool {
    let Ok(policy) = Policy::parse("policy.toml", text).map_err(|errors| errors.to_string()) else {
        return false;
    };
    let realm = Realm::default();
    let anybody = Principal::User("anybody".into());
    let pattern: Pattern = "home.*.temperature".parse().expect("valid pattern");
    for who in policy.principals().take(4).chain([&anybody]) {
        for right in [Right::Publish, Right::Subscribe, Right::Call] {
            let allows = |name| policy.allows(who, &[], &realm, right, name);
            let explanation = policy.explain(who, &[], &realm, &Permission::To(right, pattern.clone()));
            assert_eq!(explanation.is_allowed, allows(pattern.as_str()));
            assert!(allows("home.hall.temperature") || !allows(pattern.as_str()));
        }
    }
    true
}

/// Parses a pattern, a user and a client id, given on separate lines. Checks that neither name widens a rule, and
/// that the pattern denies whatever it allows.
fn template(text: &str) -> bool {
    let [pattern, user, id] = text.split('\n').collect::<Vec<_>>()[..] else { return false };
    let client = Principal::Client { user: user.into(), id: id.into() };
    let parse = |rules: &str| Policy::parse("policy.toml", &format!("[all_users]\n{rules}"));
    let allows =
        |policy: &Policy, name: &str| policy.allows(&client, &[], &Realm::default(), Right::Publish, name);
    let mut own = String::from("a.");
    push_level(user, &mut own);
    own.push('.');
    push_level(id, &mut own);

    let fixed = parse("publish = ['a/{user}/{client}']").expect("valid policy");
    if own.parse::<Name>().is_ok() {
        assert_eq!(allows(&fixed, &own), !user.is_empty() && user != "anonymous" && !id.is_empty());
    }
    for other in ["a.b.c", "a.b.c.d", "a.b.*", "a.*.c"] {
        assert!(other == own || !allows(&fixed, other), "{other}");
    }

    let denying = parse(&format!("publish = ['{pattern}']\ndeny_publish = ['{pattern}']"));
    denying.inspect(|denying| assert!(!allows(denying, &own))).is_ok()
}

/// Parses a seed, a tag or a principal.
fn word(text: &str) -> bool {
    parses::<Seed>(text) | parses::<Tag>(text) | parses::<Principal>(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_reported_errors_is_capped() {
        for text in [format!("a = '{}'", "\x12".repeat(6_000)), "a b\n".repeat(6_000)] {
            assert_eq!(Config::builder().text("a.toml", &text).build().unwrap_err().0.len(), 16);
            assert_eq!(Policy::parse("a.toml", &text).unwrap_err().0.len(), 16);
        }
    }
}
