//! The commands that new users try first, and the MQTT spelling.

use crate::support::User;

#[test]
fn a_site_is_addressed_by_its_name() {
    let user = User::new();
    let server = user.start("node", &[]);
    user.json(&["mesh", "create", "field"]);
    let van = user.start("van", &["--join", user.ctl(&["invite"]).stdout().trim()]);
    user.wait_for(&["sites", "list", "--name", "van"], "the van", |sites| sites[0]["state"] == "alive");
    assert_eq!(user.json(&["status", "van"])["name"], "van");
    assert_eq!(user.json(&["status", &server.id()])["name"], "node");
    assert_eq!(user.ctl(&["--site", "node", "status", "van"]).code(), 2);

    user.script("ssh", "#!/bin/sh\nprintf '%s|' \"$@\"\nexit 42\n");
    let ssh = user.shell("PATH=$HOME:$PATH macula_ctl ssh pi@van -o A=b tail -5 'a b'").output().unwrap();
    let words = String::from_utf8(ssh.stdout).unwrap();
    assert!(words.starts_with("-l|pi|-o|ProxyCommand="), "{words}");
    assert!(words.ends_with(&format!("--stdio {} ssh|van.macula|-o|A=b|tail|-5|a b|", van.id())), "{words}");
    assert_eq!(ssh.status.code(), Some(42));

    let tab = r#"bash -c 'eval "$(macula_ctl completions bash)"; COMP_LINE="macula_ctl --site=v"; COMP_POINT=19
        _macula_ctl macula_ctl v =; echo "${COMPREPLY[@]}"'"#;
    assert_eq!(user.shell(tab).output().unwrap().stdout, b"van\n");

    user.json(&["--node", "van", "stop"]);
    user.wait_for(&["sites", "--name", "van"], "the van has left", |sites| sites[0]["state"] == "left");
    let absent = user.ctl(&["status", "van"]);
    assert!(absent.stdout().contains("last seen"), "{}", absent.stderr());
    assert_eq!(absent.code(), 10);
}

#[test]
fn history_finds_the_log_and_the_topics_of_a_site() {
    let user = User::new();
    let _node = user.start("depot", &[]);
    user.json(&["context", "set", "depot"]);
    user.json(&["mesh", "create", "field"]);
    assert!(user.ctl(&["history"]).stderr().contains("log capture readings"));
    user.json(&["log", "capture", "readings", "sites/#"]);
    user.json(&["log", "append", "notes", "x"]);
    for topic in ["sites/shop/meter", "sites/depot/meter"] {
        user.json(&["publish", topic, "1", "--ack"]);
    }
    let all = user.wait_for(&["history"], "both readings", |rows| rows[1].is_object());
    assert_eq!(user.json(&["history", "readings"]), all);
    assert_eq!(user.json(&["history", "Depot", "--since", "1h"])[0], all[1]);
    let csv = user.ctl(&["history", "sites/shop/+", "--csv", "--slashes"]).stdout();
    assert!(csv.contains("sites/shop/meter") && !csv.contains("depot"), "{csv}");

    assert!(user.ctl(&["history", "yesterday"]).stderr().contains("no site has the name"));
    let guess = user.ctl(&["log", "readings"]);
    assert!(guess.code() == 2 && guess.stderr().contains("log history readings"), "{}", guess.stderr());
}

#[test]
fn slashes_are_accepted_everywhere_but_scripts_see_them_only_on_request() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let _echo = user.stream(&["serve", "text/echo", "--exec", "cat"], "serving");
    user.wait_for(&["providers", "text/echo"], "the provider", |rows| rows[0].is_object());
    for procedure in ["text/echo", "text.echo"] {
        assert_eq!(user.ctl(&["call", procedure, "7"]).stdout(), "7\n");
    }
    assert!(user.ctl(&["registrations", "--slashes"]).stdout().contains("text/echo"));

    user.json(&["publish", "home/light", "on", "--retain"]);
    let line = "subscribe home/+ --retained --count 1";
    let piped = |line: String| String::from_utf8(user.shell(&line).output().unwrap().stdout).unwrap();
    assert_eq!(piped(format!("MACULA_SLASHES= macula_ctl {line}")), "home.light  on\n");
    assert_eq!(piped(format!("MACULA_SLASHES=1 macula_ctl {line}")), "home/light  on\n");
    assert!(user.ctl_in_terminal(line, "").stdout().contains("home/light  on"));
    assert!(user.ctl_in_terminal(&format!("{line} -o json"), "").stdout().contains("home.light"));
    assert_eq!(user.json(&["--slashes", "retained", "home.*"])["values"][0]["topic"], "home/light");

    for command in [&["retained"][..], &["subscribe", "--count", "0"], &["log", "capture", "lights"]] {
        let mixed = user.ctl(&[command, &["*/light"]].concat());
        assert!(mixed.code() == 0 && mixed.stderr().contains("write `+/light`"), "{}", mixed.stderr());
    }
}
