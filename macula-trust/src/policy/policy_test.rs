use proptest::prelude::*;

use super::*;

const ID: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

fn parse(text: &str) -> Policy {
    Policy::parse("p.toml", text).unwrap()
}

fn explained(policy: &Policy, who: &str, roles: &[&str], query: &str) -> Decision {
    let roles: Vec<String> = roles.iter().copied().map(String::from).collect();
    let (right, object) = query.split_once(' ').unwrap();
    let (object, realm) = object.split_once(" in ").unwrap_or((object, "default"));
    let request = match Right::from_key(right) {
        Some(right) => Request::To(right, object),
        None => Request::Admin(AdminLevel::from_name(object).unwrap()),
    };
    policy.explain(&who.parse().unwrap(), &roles, &realm.parse().unwrap(), request)
}

fn may(policy: &Policy, who: &str, roles: &[&str], query: &str) -> bool {
    explained(policy, who, roles, query).is_allowed
}

#[test]
fn dots_in_the_name_of_a_site_do_not_escape_its_rules() {
    for (rule, site, allows, denies) in [
        ("*.ssh", "shop.berlin", true, true),
        ("*.ssh", "a..b.", true, true),
        ("*.*", "10.0.0.1", true, true),
        ("+/ssh", "shop.berlin", true, true),
        ("{scope}.ssh", "shop.berlin", true, true),
        ("shop.berlin/ssh", "shop.berlin", true, true),
        ("shop.berlin.ssh", "shop.berlin", true, true),
        ("shop.berlin.ssh", "shop-_2eberlin", true, true),
        ("shop.berlin.#", "shop.berlin", true, true),
        ("shop.*.ssh", "shop.berlin", true, true),
        ("shop.#.*", "shop.berlin", true, true),
        ("shop.#", "shop.berlin", false, true),
        ("shop.*", "shop.berlin", false, false),
        ("*.web", "shop.web", false, false),
    ] {
        let connects = |rules: String| {
            let policy = parse(&format!("[all_nodes]\n{rules}"));
            may(&policy, &format!("node:{ID}"), &["scope.shop.berlin"], &format!("connect {site}.ssh"))
        };
        assert_eq!(connects(format!("connect = ['{rule}']")), allows, "{rule} for {site}");
        assert_eq!(
            connects(format!("connect = ['#']\ndeny_connect = ['{rule}']")),
            !denies,
            "{rule} for {site}"
        );
    }
}

#[test]
fn unlisted_actions_are_denied() {
    let policy = parse(&format!(
        "[everybody]\nsubscribe = \"weather.#\"\n\
         [role.sensor]\npublish = [\"home.*.temperature\"]\n\
         [role.display]\nsubscribe = [\"home.#\"]\nadmin = \"viewer\"\n\
         [node.{ID}]\nroles = [\"sensor\"]\nregister = [\"sensor.read\"]\n\
         [user.anna]\nroles = [\"display\"]\n"
    ));
    let node = format!("node:{ID}");
    let nobody = "user:nobody";
    for (who, roles, query, is_allowed) in [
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
        assert_eq!(may(&policy, who, roles, query), is_allowed, "{who} {roles:?} {query}");
    }
    assert_eq!(policy.len(), 5);
    assert_eq!(policy.warnings(), [""; 0]);
}

#[test]
fn alternative_node_headers_are_accepted() {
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
fn pattern_must_be_fully_covered() {
    let policy =
        parse("[everybody]\nsubscribe = [\"home\", \"home.*\"]\n[role.deep]\nsubscribe = [\"home.*.*.#\"]\n");
    assert!(!may(&policy, "user:x", &[], "subscribe home.#"));
    let together = explained(&policy, "user:x", &["deep"], "subscribe home.#");
    let lines: Vec<String> =
        together.rules.iter().map(|rule| format!("{}:{}", rule.path.display(), rule.line)).collect();
    assert_eq!(
        (together.is_allowed, lines),
        (true, ["p.toml:2", "p.toml:2", "p.toml:4"].map(String::from).into())
    );
}

#[test]
fn rules_apply_only_in_their_realms() {
    let policy = parse(
        "[[role.sensor]]\nrealms = [\"home\"]\npublish = [\"a\"]\n[[role.sensor]]\nrealms = [\"work\"]\npublish = [\"b\"]\n",
    );
    for (query, is_allowed) in [
        ("publish a in home", true),
        ("publish b in home", false),
        ("publish b in work", true),
        ("publish a in default", false),
    ] {
        assert_eq!(may(&policy, "role:sensor", &[], query), is_allowed, "{query}");
    }
}

#[test]
fn replicas_need_full_access_if_any_node_has_it() {
    let who = Principal::User("x".into());
    let realm = Realm::default();
    let may_replicate = |text: &str, roles: &[&str]| {
        let roles: Vec<String> = roles.iter().copied().map(String::from).collect();
        parse(text).may_replicate(&who, &roles, &realm, Right::State, &[Right::State])
    };
    let some = "[role.some]\nstate = [\"a.#\"]\n";
    let all = &format!("{some}[role.all]\nstate = [\"*.#\"]\n");
    assert_eq!(
        [may_replicate(all, &[]), may_replicate(all, &["some"]), may_replicate(all, &["all"])],
        [false, false, true]
    );
    let of_a_user = &format!("{some}[user.y]\nstate = [\"#\"]\n");
    assert_eq!([may_replicate(of_a_user, &[]), may_replicate(of_a_user, &["some"])], [false, true]);
    assert!(may_replicate("[role.other]\npublish = [\"a\"]\n", &[]), "the data needs replicas");
}

#[test]
fn equivalent_policies_have_equal_digests() {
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
fn decision_names_rule_and_line() {
    let policy = parse("[everybody]\nsubscribe = [\"a.*\"]\n[role.sensor]\npublish = [\"x\",\n  \"a.#\"]\n");
    let reason = |query: &str| explained(&policy, "role:sensor", &[], query).reason;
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
fn likely_mistakes_are_warnings() {
    let policy = parse("[role.idle]\npublish = [\"a\"]\n[user.x]\n[role.other]\npublish = [\"a\"]\n");
    let [alone, empty] = policy.warnings() else { panic!("{:?}", policy.warnings()) };
    assert!(alone.starts_with("p.toml:1: ") && alone.ends_with("has them: `idle`, `other`"), "{alone}");
    assert_eq!(empty, "p.toml:3: `[user.x]` allows nothing");
}

#[test]
fn misspelled_rules_load_with_one_warning_each() {
    let policy = parse(
        "[all_users]\nsubscribe = ['home/#', 'own/%u/#']\ndeny_subscribe = [\n' home/*/camera',\n'home.-_2a.camera']\n\
         [user.idle]\n",
    );
    let [allow, deny] = policy.ineffective_rules() else { panic!("{:?}", policy.warnings()) };
    assert!(allow.starts_with("p.toml:2: `subscribe`: \"own/%u/#\" probably allows nothing"), "{allow}");
    assert!(
        deny.starts_with("p.toml:4: `deny_subscribe`: \" home/*/camera\" probably denies nothing"),
        "{deny}"
    );
    assert!(deny.ends_with("write `home/+/camera`"), "{deny}");
    assert_eq!(policy.warnings().len(), 3);
    assert!(may(&policy, "user:anna", &[], "subscribe home.anna.camera"), "rules apply as they are written");
}

#[test]
fn invalid_patterns_come_with_a_correction() {
    for (typed, meant) in
        [("home.+.camera", "home.*.camera"), ("home/# ", "home/#"), ("a/${user}", "a/{user}")]
    {
        let error = Policy::parse("p.toml", &format!("[everybody]\npublish = ['{typed}']\n")).unwrap_err();
        assert!(error.to_string().ends_with(&format!("did you mean `{meant}`?")), "{error}");
    }
}

#[test]
fn deny_rule_that_restricts_no_allow_rule_is_a_warning() {
    for (deny, is_reported) in [
        ("Home/+/camera", true),
        ("/garden/camera", true),
        ("home.anna/camera", true),
        ("home/anna/camera", false),
        ("+/{client}/camera", false),
        ("garden.camera", false),
    ] {
        let policy = parse(&format!(
            "[all_nodes]\nsubscribe = ['#']\n[all_users]\nsubscribe = ['home/{{user}}/#']\ndeny_subscribe = ['{deny}']\n\
             [role.gardener]\nsubscribe = ['garden.#']\n"
        ));
        assert_eq!(policy.ineffective_rules().len(), usize::from(is_reported), "{deny}");
    }
}

#[test]
fn placeholders_become_exactly_one_segment() {
    let policy = parse("[everybody]\npublish = [\"own/{user}/#\", \"tele.{client}\"]\n");
    let may = |user: &str, id: &str, name| {
        let client = Principal::Client { user: user.into(), id: id.into() };
        policy.allows(&client, &[], &Realm::default(), Right::Publish, name)
    };
    assert!(may("anna", "lamp", "own.anna.#") && may("anna", "lamp", "tele.lamp"));
    assert!(!may("anna", "lamp", "own.ben") && !may("anna", "lamp", "tele.*"));
    assert!(may("a@b.c", "x", "own.a-_40b-_2ec"));
    for name in ["#", "*", "+", "ben.x", "ben/x", "{client}", "-_62en", ""] {
        for topic in ["own.ben", "own.ben.x", "own.*", "tele.ben", "tele", "tele.-_"] {
            assert!(!may(name, name, topic), "{name} {topic}");
        }
    }
}

#[test]
fn missing_placeholder_values_allow_nothing_and_deny_everything() {
    let policy = parse(
        "[everybody]\npublish = [\"own.{user}\", \"tele.{client}\", \"set.*\"]\ndeny_publish = [\"set.{client}\"]\n",
    );
    let node = format!("node:{ID}");
    assert!(may(&policy, "user:anna", &[], "publish own.anna"));
    assert!(!may(&policy, "user:anonymous", &[], "publish own.anonymous"));
    assert!(!may(&policy, "user:anna", &[], "publish tele.-_"));
    assert!(!may(&policy, "user:anna", &[], "publish set.lamp"));
    assert!(!may(&policy, &node, &[], &format!("publish own.{ID}")));
    assert!(may(&policy, &node, &[], "publish set.lamp"));
}

#[test]
fn deny_rules_win_in_any_section() {
    let policy = parse(
        "[all_users]\ndeny_subscribe = [\"home/Küche/#\"]\n[user.anna]\nsubscribe = [\"#\"]\n[all_nodes]\nsubscribe = [\"#\"]\n",
    );
    let anna = Principal::User("anna".into());
    for (names, is_allowed) in [
        ("home.hall.#", true),
        ("home", true),
        ("home.K-_c3-_bcche", false),
        ("home.*.light", false),
        ("#.light", false),
    ] {
        assert_eq!(policy.allows(&anna, &[], &Realm::default(), Right::Subscribe, names), is_allowed);
        assert_eq!(may(&policy, "user:anna", &[], &format!("subscribe {names}")), is_allowed, "{names}");
    }
    assert_eq!(
        explained(&policy, "user:anna", &[], "subscribe home.K-_c3-_bcche").reason,
        "[all_users] has deny_subscribe = \"home/Küche/#\" (p.toml:2)"
    );
    assert!(may(&policy, &format!("node:{ID}"), &[], "subscribe #"));
    assert!(!may(&policy, "user:ben", &[], "subscribe home"));
    assert_eq!(policy.warnings(), [""; 0]);
    let digest = |key: &str| parse(&format!("[everybody]\n{key} = [\"a\"]\n")).digest();
    assert_ne!(digest("call"), digest("deny_call"));
}

#[test]
fn a_leading_plus_matches_no_dollar_topic() {
    let policy = parse(
        "[user.mqtt]\nsubscribe = ['+/#', '$SYS/uptime']\npublish = ['+', '+.door', 'a/+']\n\
         [user.all]\nsubscribe = ['#']\n\
         [user.dollar]\nsubscribe = ['*.#']\ndeny_subscribe = ['+/#']\n",
    );
    let realm = Realm::default();
    for (user, right, names, is_allowed) in [
        ("mqtt", Right::Subscribe, "home", true),
        ("mqtt", Right::Subscribe, "home.#", true),
        ("mqtt", Right::Subscribe, "+.#", true),
        ("mqtt", Right::Subscribe, "-_24SYS.uptime", true),
        ("mqtt", Right::Subscribe, "-_24SYS.load", false),
        ("mqtt", Right::Subscribe, "#", false),
        ("mqtt", Right::Subscribe, "*.door", false),
        ("mqtt", Right::Publish, "home", true),
        ("mqtt", Right::Publish, "-_24x", false),
        ("mqtt", Right::Publish, "home.door", true),
        ("mqtt", Right::Publish, "-_24x.door", false),
        ("mqtt", Right::Publish, "a.-_24x", true),
        ("all", Right::Subscribe, "-_24x.door", true),
        ("dollar", Right::Subscribe, "-_24x.#", true),
        ("dollar", Right::Subscribe, "home", false),
        ("dollar", Right::Subscribe, "+", false),
    ] {
        let principal = Principal::User(user.into());
        assert_eq!(policy.allows(&principal, &[], &realm, right, names), is_allowed, "{user} {names}");
    }
    let users = ["mqtt", "all"].map(|name| Principal::User(name.into()));
    let [mqtt, all] = users.each_ref().map(|user| policy.rule_set(user, &[], &realm, Right::Subscribe));
    assert!(mqtt.parts("-_24x.#").unwrap().is_empty());
    assert!(all.includes(&mqtt, "#") && !mqtt.includes(&all, "#"));
}

#[test]
fn partly_allowed_patterns_are_compared_by_their_allowed_names() {
    let policy = parse(
        "[user.wide]\nsubscribe = [\"#\"]\ndeny_subscribe = [\"a.secret.#\"]\n\
         [user.same]\nsubscribe = [\"a.#\"]\ndeny_subscribe = [\"*.secret.#\"]\n\
         [user.spy]\nsubscribe = [\"a.secret.code\", \"b.#\"]\n",
    );
    let realm = Realm::default();
    let users = ["wide", "same", "spy"].map(|name| Principal::User(name.into()));
    let [wide, same, spy] = users.each_ref().map(|user| policy.rule_set(user, &[], &realm, Right::Subscribe));
    assert_eq!(Vec::from_iter(spy.parts("*.*").unwrap()), ["b.*"]);
    assert!(wide.parts("a.secret.*").unwrap().is_empty());
    assert!(wide.includes(&same, "#") && same.includes(&wide, "a.#") && wide.includes(&spy, "b.#"));
    assert!(!same.includes(&wide, "#") && !wide.includes(&spy, "#"));
}

#[test]
fn a_deny_rule_for_all_nodes_leaves_replicas() {
    let policy = parse("[all_nodes]\nstate = [\"#\"]\n[everybody]\ndeny_state = [\"secret\"]\n");
    let node: Principal = format!("node:{ID}").parse().unwrap();
    assert!(policy.may_replicate(&node, &[], &Realm::default(), Right::State, &[Right::State]));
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
}

#[test]
fn scope_placeholder_stands_for_the_name_in_the_certificate() {
    let policy = parse("[all_nodes]\npublish = ['sites/{scope}/#']\ndeny_publish = ['sites/{scope}/set']\n");
    assert_eq!(policy.warnings(), [""; 0]);
    let node = Principal::Node(macula_proto::NodeId::from_bytes([1; 32]));
    for (role, topic, is_allowed) in [
        ("scope.van", "sites.van.door", true),
        ("scope.van", "sites.van.set", false),
        ("scope.van", "sites.shop.door", false),
        ("scope.van.door", "sites.van.door", false),
        ("van", "sites.van.door", false),
    ] {
        let allows = policy.allows(&node, &[role.into()], &Realm::default(), Right::Publish, topic);
        assert_eq!(allows, is_allowed, "{role} {topic}");
    }
    assert!(parse("[all_users]\npublish = ['sites/{scope}/#']\n").warnings()[0].contains("only nodes"));
}
