use proptest::prelude::*;

use super::*;

fn errors(text: &str) -> Vec<String> {
    let ConfigErrors(errors) = Policy::parse("p.toml", text).unwrap_err();
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn errors_give_line_and_fix() {
    for (text, line, expected) in [
        ("publish = [\"a\"]\n", 1, "`publish` must be inside a section"),
        (
            "[sensor]\npublish = [\"a\"]\n",
            1,
            "unknown section `[sensor]`: if it is a role, write `[role.sensor]`",
        ),
        ("[everyone]\npublish = [\"a\"]\n", 1, "`[everybody]` for all"),
        ("[role]\nsensor = [\"a\"]\n", 2, "write `[role.sensor]`, followed by"),
        ("[role.a]\npublsh = [\"a\"]\n", 2, "unknown key `publsh` in `[role.a]`: did you mean `publish`?"),
        ("[role.a]\nfly = [\"a\"]\n", 2, "valid keys are publish, subscribe, call"),
        ("[role.a]\npublish = [\"a\",\n\"a.b*\"]\n", 3, "`*` and `#` must be whole segments"),
        ("[role.a]\npublish = [\"Küche/b+\"]\n", 2, "`Küche/b+` contains '+'"),
        ("[role.a]\npublish = [\"a.#/b\"]\n", 2, "`a.#/b`: `*` and `#` must be whole segments"),
        ("[role.a]\npublish = [\"a.x-{user}\"]\n", 2, "must be whole segments, unlike `x-{user}`"),
        ("[role.a]\ndeny_publish = [\"a/{username}\"]\n", 2, "unknown placeholder `{username}`"),
        ("[role.a]\ndeny_publsh = [\"a\"]\n", 2, "did you mean `deny_publish`?"),
        ("[role.a]\npublish = 5\n", 2, "expected a list of strings, as in `publish = [\"home.*\""),
        ("[role.a]\npublish = [\"a\"]\nadmin = \"root\"\n", 3, "`\"viewer\"` (read-only)"),
        ("[role.a]\nrealms = [\"Home\"]\npublish = [\"a\"]\n", 2, "only a-z"),
        ("[role.a]\nroles = [\"b\"]\n", 2, "only nodes and users have roles"),
        ("[role.a]\nrealms = [\"home\"]\nadmin = \"viewer\"\n", 1, "`admin` applies to all realms"),
        ("[role.home.sensor]\npublish = [\"a\"]\n", 1, "as in `[role.\"home.sensor\"]`"),
        ("[node.kitchen]\npublish = [\"a\"]\n", 1, "Node names are not authenticated"),
        ("[role.sensor]\npublish = [\"a\"]\n[user.x]\nroles = [\"sensr\"]\n", 4, "did you mean `sensor`?"),
        ("[user.x]\nroles = [\"sensor\"]\n", 2, "write `[role.sensor]`"),
        ("[role.a]\npublish = [a]\n", 2, "not valid TOML"),
        ("[role.a]\npublish = [\"a\"]\n[role.a]\n", 3, "the section is already defined above"),
        ("", 1, "the policy has no rules"),
        ("[everybody]\n", 1, "the policy has no rules"),
    ] {
        let found = errors(text);
        let is_expected =
            |found: &String| found.starts_with(&format!("p.toml:{line}: ")) && found.contains(expected);
        assert!(found.iter().any(is_expected), "{text}: {found:#?}");
    }
    let found = errors("[role.a]\nfly = []\n[role.b]\nwalk = []\n");
    assert!(found.len() == 2 && found[0].contains(":2:") && found[1].contains(":4:"), "{found:?}");
}

#[test]
fn file_is_read_in_any_supported_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("policy.toml");
    let text = "[everybody]\r\npublish = [\"a\"]\r\n";
    let utf16: Vec<u8> =
        "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    for bytes in [utf16, [b"\xEF\xBB\xBF", text.as_bytes()].concat(), text.replace("\r\n", "\r").into_bytes()]
    {
        std::fs::write(&path, bytes).unwrap();
        let user = Principal::User("x".into());
        assert!(Policy::read(&path).unwrap().allows(&user, &[], &Realm::default(), Right::Publish, "a"));
    }
    let missing = Policy::read(dir.path().join("none")).unwrap_err().to_string();
    let not_found = std::io::Error::from_raw_os_error(2);
    assert!(missing.contains(&format!("none: cannot be read: {not_found}")), "{missing}");
}

proptest! {
    #[test]
    fn parsing_never_panics(
        lines in prop::collection::vec(
            prop_oneof![
                "\\[{1,2}(role|node|user|everybody|sensor)(\\.[a-z\"*]{0,3})?\\]{1,2}",
                "(publish|roles|realms|admin|x) ?= ?\\[?[\"a-z#*,.0-9]{0,9}\\]?",
                ".{0,9}",
            ],
            0..9,
        ),
    ) {
        let _ = Policy::parse("p.toml", &lines.join("\n"));
    }

    #[test]
    fn policy_patterns_behave_like_subscription_patterns(
        pattern in "[ab*#]{1,2}(\\.[ab*#]){0,3}",
        name in "[abx](\\.[abx]){0,4}",
    ) {
        let text = format!("[everybody]\npublish = [\"{pattern}\"]\n");
        let parsed = pattern.parse::<Pattern>();
        prop_assert_eq!(engine::Policy::parse("p.toml", &text).is_ok(), parsed.is_ok());
        if let Ok(pattern) = parsed {
            let policy = Policy::parse("p.toml", &text).unwrap();
            let user = Principal::User("x".into());
            let is_allowed = policy.allows(&user, &[], &Realm::default(), Right::Publish, &name);
            prop_assert_eq!(is_allowed, pattern.matches(&name.parse().unwrap()));
        }
    }
}
