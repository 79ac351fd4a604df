use proptest::prelude::*;

use super::*;

const ID: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

fn parse(text: &str) -> Policy {
    Policy::parse("p.toml", text).unwrap()
}

fn mistakes(text: &str) -> Vec<String> {
    let ConfigErrors(errors) = Policy::parse("p.toml", text).unwrap_err();
    errors.iter().map(ToString::to_string).collect()
}

fn explained(policy: &Policy, who: &str, roles: &[&str], question: &str) -> Explanation {
    let roles: Vec<String> = roles.iter().copied().map(String::from).collect();
    let (right, object) = question.split_once(' ').unwrap();
    let (object, realm) = object.split_once(" in ").unwrap_or((object, "default"));
    let permission = Permission::new(right, object).unwrap();
    policy.explain(&who.parse().unwrap(), &roles, &realm.parse().unwrap(), &permission)
}

fn may(policy: &Policy, who: &str, roles: &[&str], question: &str) -> bool {
    explained(policy, who, roles, question).is_allowed
}

#[test]
fn what_no_rule_allows_is_forbidden() {
    let policy = parse(&format!(
        "[everybody]\nsubscribe = \"weather.#\"\n\
         [role.sensor]\npublish = [\"home.*.temperature\"]\n\
         [role.display]\nsubscribe = [\"home.#\"]\nadmin = \"viewer\"\n\
         [node.{ID}]\nroles = [\"sensor\"]\nregister = [\"sensor.read\"]\n\
         [user.anna]\nroles = [\"display\"]\n"
    ));
    let node = format!("node:{ID}");
    let nobody = "user:nobody";
    for (who, roles, question, is_allowed) in [
        (&*node, &[][..], "publish home.hall.temperature", true),
        (&node, &[], "publish home.hall", false),
        (&node, &[], "register sensor.read", true),
        (&node, &[], "call sensor.read", false),
        (&node, &[], "subscribe weather.*", true),
        (&node, &[], "subscribe home.hall", false),
        (&node, &["display"], "subscribe home.hall", true),
        (&node, &["unheard-of"], "subscribe home.hall", false),
        (&node, &["display"], "admin viewer", true),
        (&node, &["display"], "admin operator", false),
        ("user:anna", &[], "subscribe home.#", true),
        ("role:sensor", &[], "publish home.hall.temperature", true),
        ("role:sensor", &[], "register sensor.read", false),
        (nobody, &[], "subscribe weather.wind", true),
        (nobody, &[], "publish weather.wind", false),
    ] {
        assert_eq!(may(&policy, who, roles, question), is_allowed, "{who} {roles:?} {question}");
    }
    assert_eq!(policy.len(), 5);
    assert_eq!(policy.warnings(), [""; 0]);
}

#[test]
fn the_form_of_the_specification_works_as_it_stands() {
    let lists = "publish = [\"be.cortexiq.home.*\"]\nsubscribe = [\"be.cortexiq.#\"]\ncall = [\"be.cortexiq.provider.*\"]\n";
    for section in [ID.to_owned(), format!("\"{ID}\""), format!("\"node:{ID}\""), format!("nodes.{ID}")] {
        let policy = parse(&format!("[{section}]\n{lists}"));
        let node = format!("node:{ID}");
        assert!(may(&policy, &node, &[], "publish be.cortexiq.home.door"), "{section}");
        assert!(!may(&policy, &node, &[], "publish be.cortexiq.office.door"), "{section}");
        assert!(!may(&policy, "user:other", &[], "publish be.cortexiq.home.door"), "{section}");
    }
}

#[test]
fn a_subscription_needs_rules_for_all_that_it_matches() {
    let policy =
        parse("[everybody]\nsubscribe = [\"home\", \"home.*\"]\n[role.deep]\nsubscribe = [\"home.*.*.#\"]\n");
    assert!(!may(&policy, "user:x", &[], "subscribe home.#"));
    let together = explained(&policy, "user:x", &["deep"], "subscribe home.#");
    let lines: Vec<String> = together.rules.iter().map(|rule| rule.origin.to_string()).collect();
    assert_eq!(
        (together.is_allowed, lines),
        (true, ["p.toml:2", "p.toml:2", "p.toml:4"].map(String::from).into())
    );
}

#[test]
fn rules_count_in_their_realms() {
    let policy = parse(
        "[[role.sensor]]\nrealms = [\"home\"]\npublish = [\"a\"]\n[[role.sensor]]\nrealms = [\"work\"]\npublish = [\"b\"]\n",
    );
    for (question, is_allowed) in [
        ("publish a in home", true),
        ("publish b in home", false),
        ("publish b in work", true),
        ("publish a in default", false),
    ] {
        assert_eq!(may(&policy, "role:sensor", &[], question), is_allowed, "{question}");
    }
}

#[test]
fn keepers_may_see_all_unless_no_node_may() {
    let who = Principal::User("x".into());
    let realm = Realm::default();
    let may_keep = |text: &str, roles: &[&str]| {
        let roles: Vec<String> = roles.iter().copied().map(String::from).collect();
        parse(text).may_keep(&who, &roles, &realm, Right::State, &[Right::State])
    };
    let some = "[role.some]\nstate = [\"a.#\"]\n";
    let all = &format!("{some}[role.all]\nstate = [\"*.#\"]\n");
    assert_eq!([may_keep(all, &[]), may_keep(all, &["some"]), may_keep(all, &["all"])], [false, false, true]);
    let of_a_user = &format!("{some}[user.y]\nstate = [\"#\"]\n");
    assert_eq!([may_keep(of_a_user, &[]), may_keep(of_a_user, &["some"])], [false, true]);
    assert!(may_keep("[role.other]\npublish = [\"a\"]\n", &[]), "the data needs replicas");
}

#[test]
fn policies_that_say_the_same_have_one_digest() {
    let digest = |text: &str| parse(text).digest();
    let policy = "[role.a]\npublish = [\"x\", \"y\"]\n[user.u]\nroles = [\"a\"]\n";
    assert_eq!(
        digest(policy),
        digest("# A comment\n[user.u]\nroles = [\"a\"]\n[role.a]\npublish = [\"y\", \"x\"]\n")
    );
    for other in ["\"x\"", "\"x\", \"z\"", "\"x\", \"y\"]\nrealms = [\"home\""] {
        assert_ne!(digest(policy), digest(&policy.replace("\"x\", \"y\"", other)), "{other}");
    }
}

#[test]
fn an_explanation_names_the_rule_with_its_line() {
    let policy = parse("[everybody]\nsubscribe = [\"a.*\"]\n[role.sensor]\npublish = [\"x\",\n  \"a.#\"]\n");
    let reason = |question: &str| explained(&policy, "role:sensor", &[], question).reason;
    assert_eq!(reason("publish a.b"), "[role.sensor] has publish = \"a.#\" (p.toml:5)");
    assert_eq!(reason("publish b"), "nothing in [everybody], [role.sensor] of p.toml allows it");
    assert_eq!(
        reason("subscribe a.#"),
        "nothing in [everybody], [role.sensor] of p.toml allows `a`, which `a.#` also matches"
    );
    let policy = parse("[role.sensor]\npublish = [\"x\"]\n");
    assert_eq!(explained(&policy, "user:x", &[], "publish x").reason, "p.toml has no section that applies");
}

#[test]
fn every_mistake_has_its_line_and_says_what_to_write() {
    for (text, line, says) in [
        ("publish = [\"a\"]\n", 1, "`publish` belongs into a section"),
        (
            "[sensor]\npublish = [\"a\"]\n",
            1,
            "unknown section `[sensor]`: if it is a role, write `[role.sensor]`",
        ),
        ("[everyone]\npublish = [\"a\"]\n", 1, "`[everybody]` for all"),
        ("[role]\nsensor = [\"a\"]\n", 2, "write `[role.sensor]`, and below it"),
        ("[role.a]\npublsh = [\"a\"]\n", 2, "unknown key `publsh` in `[role.a]`: did you mean `publish`?"),
        ("[role.a]\nfly = [\"a\"]\n", 2, "it may have publish, subscribe, call"),
        ("[role.a]\npublish = [\"a\",\n\"a.b*\"]\n", 3, "`*` and `#` must be whole segments"),
        ("[role.a]\npublish = [\"a/b\"]\n", 2, "Dots separate the segments"),
        ("[role.a]\npublish = 5\n", 2, "expected a list of texts, as in `publish = [\"home.*\""),
        ("[role.a]\npublish = [\"a\"]\nadmin = \"root\"\n", 3, "`\"viewer\"`, who sees everything"),
        ("[role.a]\nrealms = [\"Home\"]\npublish = [\"a\"]\n", 2, "only a-z"),
        ("[role.a]\nroles = [\"b\"]\n", 2, "only nodes and users have roles"),
        ("[role.a]\nrealms = [\"home\"]\nadmin = \"viewer\"\n", 1, "`admin` counts in all realms"),
        ("[role.home.sensor]\npublish = [\"a\"]\n", 1, "as in `[role.\"home.sensor\"]`"),
        ("[node.kitchen]\npublish = [\"a\"]\n", 1, "Names of nodes prove nothing"),
        ("[role.sensor]\npublish = [\"a\"]\n[user.x]\nroles = [\"sensr\"]\n", 4, "did you mean `sensor`?"),
        ("[user.x]\nroles = [\"sensor\"]\n", 2, "write `[role.sensor]`"),
        ("[role.a]\npublish = [a]\n", 2, "not valid TOML"),
        ("[role.a]\npublish = [\"a\"]\n[role.a]\n", 3, "the section begins further up"),
        ("", 1, "it allows nothing to anybody"),
        ("[everybody]\n", 1, "it allows nothing to anybody"),
    ] {
        let found = mistakes(text);
        let is_said = |found: &String| found.starts_with(&format!("p.toml:{line}: ")) && found.contains(says);
        assert!(found.iter().any(is_said), "{text}: {found:#?}");
    }
    let found = mistakes("[role.a]\nfly = []\n[role.b]\nwalk = []\n");
    assert!(found.len() == 2 && found[0].contains(":2:") && found[1].contains(":4:"), "{found:?}");
}

#[test]
fn what_may_be_a_mistake_is_a_warning() {
    let policy = parse("[role.idle]\npublish = [\"a\"]\n[user.x]\n[role.other]\npublish = [\"a\"]\n");
    let [alone, empty] = policy.warnings() else { panic!("{:?}", policy.warnings()) };
    assert!(alone.starts_with("p.toml:1: ") && alone.ends_with("has them: `idle`, `other`"), "{alone}");
    assert_eq!(empty, "p.toml:3: `[user.x]` allows nothing");
}

#[test]
fn a_file_is_read_as_people_save_it() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("policy.toml");
    let text = "[everybody]\r\npublish = [\"a\"]\r\n";
    let utf16: Vec<u8> =
        "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    for bytes in [utf16, [b"\xEF\xBB\xBF", text.as_bytes()].concat(), text.replace("\r\n", "\r").into_bytes()]
    {
        std::fs::write(&path, bytes).unwrap();
        assert!(may(&Policy::read(&path).unwrap(), "user:x", &[], "publish a"));
    }
    let missing = Policy::read(place.path().join("none")).unwrap_err().to_string();
    assert!(missing.contains("none: cannot be read: No such file"), "{missing}");
}

proptest! {
    #[test]
    fn no_text_makes_reading_panic(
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
}
