//! `fleet`: sites from one image, and their settings from one file.

#![cfg(unix)]

use std::fs;
use std::net::TcpListener;

use macula_testkit::blocking::wait_until;
use serde_json::Value;

use crate::gateway::{Device, mqtt};
use crate::support::{NodeProcess, User};

const FILE: &str = "[all]\ngateway.mqtt = '127.0.0.1:0'\nscope.export = ['meter/#']\nscope.import = ['command/#']\n\
                    users.sensor = 'old'\n";

/// Runs a command of `fleet` in the home directory, and returns its exit code and its output.
fn fleet(user: &User, args: &str) -> (i32, String) {
    let args: Vec<&str> = ["fleet"].into_iter().chain(args.split(' ')).collect();
    let output = user.command(&args).current_dir(user.home()).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn succeeds(user: &User, args: &str) -> String {
    let (code, printed) = fleet(user, args);
    assert_eq!(code, 0, "{args}: {printed}");
    printed
}

fn write(user: &User, text: &str) {
    fs::write(user.home().join("fleet.toml"), text).unwrap();
}

fn server(user: &User, init: &str) -> NodeProcess {
    let server = user.start_reserved("node", &[]);
    write(user, FILE);
    succeeds(user, init);
    server
}

/// Starts the machine `board` from the image, as the site `name`.
fn board(user: &User, board: &str, name: &str) -> NodeProcess {
    let image = user.home().join("site.toml");
    let args = [
        "start",
        "--name",
        board,
        "--listen",
        "127.0.0.1:0",
        "-o",
        "ndjson",
        "--config",
        image.to_str().unwrap(),
    ];
    user.launch(board, &args, &[("MACULA_SCOPE_NAME", name)])
}

fn wait_for_settings(user: &User, expected: &[(&str, usize)]) {
    user.wait_for(&["sites", "--cached"], &format!("{expected:?}"), |sites| {
        let count = |state| sites.as_array().unwrap().iter().filter(|site| site["settings"] == state).count();
        expected.iter().all(|(state, number)| count(*state) == *number)
    });
}

fn sensor(user: &User, board: &str, password: &str) -> Option<Device> {
    let (device, code) = Device::connect(&mqtt(user, board), "sensor", Some(("sensor", password)));
    (code == 0).then_some(device)
}

fn wait_for_entries(user: &User, log: &str, text: &str, count: usize) {
    user.wait_for(&["log", "read", log], text, |entries| entries.to_string().matches(text).count() == count);
}

fn stop(user: &User, name: &str, node: NodeProcess) {
    user.json(&["--node", name, "stop"]);
    node.wait();
}

#[test]
fn twenty_clones_catch_up_with_a_change_and_a_new_board_takes_over_its_site() {
    let user = User::with_relaxed_timing();
    let _server = server(&user, "init");
    let names: Vec<String> = (0..20).map(|n| format!("s{n}")).collect();
    let mut boards: Vec<_> = names.iter().map(|name| board(&user, name, name)).collect();
    wait_for_settings(&user, &[("current", 20)]);
    names.iter().for_each(|name| sensor(&user, name, "old").unwrap().retain("meter/a", "first-reading"));

    names[15..].iter().zip(boards.split_off(15)).for_each(|(name, node)| stop(&user, name, node));
    write(
        &user,
        &(FILE.replace("'old'", "'new'").replace("'meter/#'", "'meter/#', 'door/#'")
            + "[site.s1]\nusers.own = 'x'"),
    );
    succeeds(&user, "apply --batch 8");
    wait_for_settings(&user, &[("current", 15), ("pending", 5)]);
    boards.extend(names[15..].iter().map(|name| board(&user, name, name)));
    // The first board that returns forms a stage of its own, and each stage restarts its boards.
    user.wait_for(&["sites", "--cached"], "the first stage", |sites| {
        sites.as_array().unwrap().iter().filter(|site| site["settings"] == "current").count() > 15
    });
    wait_for_settings(&user, &[("current", 20)]);
    for name in &names {
        assert!(sensor(&user, name, "old").is_none());
        sensor(&user, name, "new").unwrap().retain("door/a", "second-reading");
        assert_eq!(user.json(&["--node", name, "user", "list"]).to_string().contains("own"), name == "s1");
    }
    assert!(user.json(&["sites", "--name", "s1"])[0]["last_message_ms"].is_u64());
    assert!(succeeds(&user, "diff").contains("no changes"));
    wait_for_entries(&user, "readings", "first-reading", 20);
    wait_for_entries(&user, "readings", "second-reading", 20);

    let valve = |board: &str, id: &str| {
        let (mut valve, _) = Device::resume(&mqtt(&user, board), id, Some(("sensor", "new")));
        valve.subscribe(&format!("command/{id}"));
        valve
    };
    let old = boards.remove(0);
    let old_id = old.id();
    drop(["a", "b"].map(|id| valve("s0", id)));
    user.wait_for(&["outbox"], "the sessions", |all| all.to_string().contains("sites.s0.command"));
    old.kill();
    for id in ["a", "b"] {
        user.ctl(&["publish", &format!("sites/s0/command/{id}"), "open", "--ack"]);
    }
    let spare = board(&user, "spare", "s0");
    user.wait_for(&["fleet", "waiting"], "the refusal", |waiting| waiting[0]["is_name_taken"] == true);
    succeeds(&user, "replace s0");
    user.wait_for(&["sites", "--cached"], "the new board's settings", |sites| {
        sites.as_array().unwrap().iter().any(|site| site["name"] == "spare" && site["settings"] == "current")
    });
    assert!(fleet(&user, "replace s0").1.contains(&format!("sites retire {}`", &spare.id()[..10])));
    assert_eq!(valve("spare", "a").receive().1, "open");
    user.wait_for(&["sites", "--cached"], "the retirement", |sites| !sites.to_string().contains(&old_id));
    wait_for_settings(&user, &[("current", 20)]);
    user.json(&["publish", "sites/s0/command/b", "close", "--ack"]);
    let mut sleeper = valve("spare", "b");
    assert_eq!([sleeper.receive().1, sleeper.receive().1], ["open", "close"]);
    for node in ["spare", "node"] {
        let has_both = |values: &Value| values.to_string().matches("-reading").count() == 2;
        user.wait_for(&["--node", node, "retained", "sites/s0/#"], "the old board's values", has_both);
    }
}

#[test]
fn commands_in_the_sessions_of_a_working_board_are_shown_and_handed_over() {
    let user = User::new();
    let _server = server(&user, "init");
    let old = board(&user, "old", "van");
    wait_for_settings(&user, &[("current", 1)]);
    let valve = |board: &str| Device::resume(&mqtt(&user, board), "valve", Some(("sensor", "old"))).0;
    valve("old").subscribe("command/valve");
    user.wait_for(&["outbox"], "the session", |all| all.to_string().contains("sites.van.command"));
    user.json(&["publish", "sites/van/command/valve", "open", "--ack"]);
    user.wait_for(&["--node", "old", "outbox"], "the command", |outbox| {
        outbox["sessions"][0]["messages"] == 1
    });
    assert_eq!(user.json(&["sites", "--name", "van"])[0]["session_messages"], 1);

    stop(&user, "old", old);
    let printed = succeeds(&user, "replace van");
    assert!(printed.contains("only the old board has 1 waiting message"), "{printed}");
    let old = board(&user, "old", "van");
    wait_until("the handover", || {
        succeeds(&user, "replace van").contains("the server has 1 waiting message")
    });
    stop(&user, "old", old);
    user.json(&["publish", "sites/van/command/valve", "close", "--ack"]);

    let _new = board(&user, "new", "van");
    user.wait_for(&["--node", "new", "user", "list"], "the users", |users| {
        users.to_string().contains("sensor")
    });
    let waiting = &user.wait_for(&["--node", "new", "outbox"], "anything", |_| true)["sessions"];
    assert!(waiting[0]["messages"].as_u64() > Some(0), "the session precedes its user: {waiting}");
    user.wait_for(&["sites", "--cached"], "the retirement", |sites| {
        !sites.to_string().contains("is_being_replaced")
    });
    wait_for_settings(&user, &[("current", 1)]);
    let mut valve = valve("new");
    assert_eq!([valve.receive().1, valve.receive().1], ["open", "close"]);
    assert_eq!(user.json(&["durable", "losses"]), serde_json::json!([]));
}

#[test]
fn a_board_serves_its_devices_before_its_approval_and_the_server_follows_it() {
    let user = User::new();
    let _server = server(&user, "init --approval");
    assert!(succeeds(&user, "init").contains("kept site.toml"));
    user.json(&["config", "set", "gateway.mqtt", "127.0.0.1:0", "fleet.offline_after", "1s"]);
    let van = board(&user, "van", "van");
    user.wait_for(&["fleet", "waiting"], "the request", |waiting| waiting[0]["name"] == "van");
    Device::connect(&mqtt(&user, "van"), "early", None).0.retain("meter/a", "early-reading");
    let _stranger = user.start("stranger", &[]);
    assert_ne!(user.ctl(&["--node", "stranger", "join", &van.addr()]).code(), 0);
    succeeds(&user, "approve van");
    wait_for_settings(&user, &[("current", 1)]);
    wait_for_entries(&user, "readings", "early-reading", 1);
    let log = user.wait_for_log("van", "shut down");
    assert!(!log.contains("could not join") && !log.contains("undelivered messages"), "{log}");
    wait_for_entries(&user, "audit", "board_decided", 1);
    wait_for_entries(&user, "audit", "PUT /v1/assignment", 1);
    user.json(&["--node", "van", "config", "set", "rpc.default_timeout", "7s"]);
    wait_for_entries(&user, "audit", "rpc.default_timeout", 1);
    sensor(&user, "van", "old").unwrap().retain("meter/a", "later-reading");
    wait_for_entries(&user, "readings", "later-reading", 1);
    wait_for_entries(&user, "readings", "fleet", 0);

    let status_becomes = |status: &str| {
        let (mut dashboard, _) = Device::connect(&mqtt(&user, "node"), "dashboard", None);
        dashboard.subscribe("$SYS/sites/van");
        wait_until(status, || dashboard.packet().ends_with(status.as_bytes()));
    };
    assert!((0..3).all(|_| sensor(&user, "van", "wrong").is_none()));
    assert!(user.ctl(&["--node", "van", "health"]).stdout().contains("locked out"));
    status_becomes("degraded");

    // Without the policy, this file would take the operator's rights away.
    fs::write(user.home().join("closed.toml"), "[all_nodes]\nsubscribe = ['a']").unwrap();
    let harmful = format!(
        "security.policy_from_mesh = false\nsecurity.policy_file = '{}/closed.toml'\n",
        user.home().display()
    );
    write(&user, &format!("{FILE}{harmful}"));
    fleet(&user, "apply --wait 1s");
    wait_for_settings(&user, &[("rolled_back", 1)]);
    write(&user, &format!("{FILE}{harmful}users.second = 'x'"));
    assert_eq!(fleet(&user, "apply").0, 1);
    assert_eq!(user.json(&["--node", "van", "events"]).to_string().matches("config_rolled_back").count(), 1);
    write(&user, &format!("{FILE}forward.services = ['ssh=127.0.0.1:22']"));
    assert!(fleet(&user, "apply").1.contains("van has refused its settings"));
    write(&user, FILE);
    succeeds(&user, "apply");
    assert!(!user.json(&["--node", "van", "user", "list"]).to_string().contains("second"));

    let id = van.id();
    stop(&user, "van", van);
    status_becomes("offline");
    assert_eq!(fleet(&user, "reset --node van").0, 2);
    for node in ["node", "van"] {
        let data_dir = user.home().join(".local/state/macula").join(node);
        assert_eq!(macula::data_dir::layout::deviations(&data_dir).unwrap(), [""; 0], "{node}");
    }
    let reset = user.json(&["--node", "van", "fleet", "reset", "--yes"]);
    let mut left: Vec<_> = fs::read_dir(reset["data_dir"].as_str().unwrap())
        .unwrap()
        .map(|it| it.unwrap().file_name())
        .collect();
    left.sort();
    assert_eq!(
        left,
        [
            "assignment.json",
            "assignment.json.copy",
            "lock",
            "users",
            "withdrawn-users.json",
            "withdrawn-users.json.copy"
        ]
    );
    write(&user, &FILE.replace("users.sensor", "users.other"));
    succeeds(&user, "apply --wait 1s");
    let clone = board(&user, "van", "shop");
    assert_ne!(clone.id(), id);
    user.wait_for(&["fleet", "waiting"], "the clone's request", |waiting| waiting[0]["name"] == "shop");
    succeeds(&user, "approve shop");
    wait_for_settings(&user, &[("current", 1)]);
    assert!(sensor(&user, "van", "old").is_none());
}

#[test]
fn a_removed_key_that_a_board_has_from_its_image_is_listed_with_its_place() {
    let user = User::new();
    let _server = server(&user, "init");
    let _van = board(&user, "van", "van");
    wait_for_settings(&user, &[("current", 1)]);
    assert!(!user.json(&["sites", "--cached"]).to_string().contains("own_keys"));

    write(&user, &FILE.replace("scope.export = ['meter/#']\n", ""));
    let printed = succeeds(&user, "apply");
    assert!(printed.contains("`scope.export` is not in the fleet file, but in force at van ("), "{printed}");
    // This board has never had the key from the server.
    let _late = board(&user, "late", "warehouse-north-cold-storage-17");
    wait_for_settings(&user, &[("current", 2)]);
    let place =
        user.json(&["sites", "--cached", "--name", "warehouse*"])[0]["own_keys"]["scope.export"].clone();
    let (path, line) = place.as_str().unwrap().rsplit_once(':').unwrap();
    let image = fs::read_to_string(path).unwrap();
    assert!(image.lines().nth(line.parse::<usize>().unwrap() - 1).unwrap().starts_with("scope.export"));
    assert_eq!(user.ctl(&["sites"]).stdout().matches("current + 1 own key").count(), 2);

    #[cfg(target_os = "linux")]
    {
        let line = "script --quiet --return --command 'stty cols 100 rows 30; macula_ctl sites 2>/dev/null' /dev/null";
        let shown = String::from_utf8(user.shell(line).output().unwrap().stdout).unwrap();
        assert!(shown.lines().all(|line| line.trim_end().chars().count() <= 100), "{shown}");
        let row = shown.lines().find(|line| line.contains("warehouse")).unwrap();
        assert!(row.contains("-17 ") && row.contains("current + 1 own key"), "{shown}");
    }

    write(&user, &FILE.replace("['meter/#']", "[]"));
    succeeds(&user, "apply");
    wait_for_settings(&user, &[("current", 2)]);
    assert!(!user.json(&["sites", "--cached"]).to_string().contains("own_keys"));
}

#[test]
fn a_change_at_a_site_shows_without_an_apply_and_users_follow_their_file() {
    let user = User::new();
    let _server = server(&user, "init");
    let _van = board(&user, "van", "van");
    wait_for_settings(&user, &[("current", 1)]);
    let users = user.home().join("other-users");
    fs::write(&users, "").unwrap();
    write(&user, &format!("{FILE}\n[site.van]\ngateway.users_file = '{}'", users.display()));
    succeeds(&user, "apply");
    wait_for_settings(&user, &[("current", 1)]);
    assert!(sensor(&user, "van", "old").is_some());

    user.json(&["--node", "van", "config", "set", "--save", "rpc.cache_enabled", "false"]);
    let sensor_line = fs::read_to_string(&users).unwrap();
    fs::write(&users, "").unwrap();
    let van = || user.json(&["sites", "--cached", "--name", "van"])[0].clone();
    wait_for_settings(&user, &[("refused", 1)]);
    assert_eq!(van()["settings_problem"], "the user `sensor` was removed at the site");
    user.wait_for(&["log", "read", "audit"], "the change", |it| it.to_string().contains("settings_changed"));
    fs::write(&users, sensor_line.replace("sensor:", "extra:")).unwrap();
    succeeds(&user, "apply --retry");
    assert_eq!(
        van()["own_keys"],
        serde_json::json!({ "rpc.cache_enabled": "saved", "users.extra": "users file" })
    );
}

#[test]
fn a_site_without_reports_shows_its_changes_and_an_earlier_users_file_revives_nobody() {
    let user = User::new();
    let _server = server(&user, "init");
    let _van = board(&user, "van", "van");
    let users = user.home().join("other-users");
    fs::write(&users, "").unwrap();
    let other_file = format!("gateway.users_file = '{}'", users.display());
    for (gone, file) in [("'x'", ""), ("'x'", &other_file), ("[]", &other_file), ("[]", "")] {
        write(&user, &format!("{FILE}\n[site.van]\nfleet.report = false\nusers.gone = {gone}\n{file}"));
        succeeds(&user, "apply");
        wait_for_settings(&user, &[("current", 1)]);
    }
    assert!(!user.json(&["--node", "van", "user", "list"]).to_string().contains("gone"));
    user.json(&["--node", "van", "user", "remove", "sensor"]);
    wait_for_settings(&user, &[("refused", 1)]);
}

#[test]
fn a_users_file_that_is_chosen_at_the_site_keeps_a_removed_user_without_admitting_it() {
    let user = User::new();
    let _server = server(&user, "init");
    let _van = board(&user, "van", "van");
    let apply = |gone: &str| {
        write(&user, &format!("{FILE}\n[site.van]\nusers.gone = {gone}"));
        succeeds(&user, "apply");
        wait_for_settings(&user, &[("current", 1)]);
    };
    apply("'x'");
    let earlier = fs::read_to_string(user.home().join(".local/state/macula/van/users")).unwrap();
    let copy = user.home().join("earlier-users");
    fs::write(&copy, &earlier).unwrap();
    apply("[]");

    user.json(&["--node", "van", "config", "set", "gateway.users_file", copy.to_str().unwrap()]);
    let is_admitted = || Device::connect(&mqtt(&user, "van"), "gone", Some(("gone", "x"))).1 == 0;
    assert!(!is_admitted() && sensor(&user, "van", "old").is_some());

    write(&user, &format!("{FILE}users.added = 'x'"));
    succeeds(&user, "apply");
    wait_for_settings(&user, &[("current", 1)]);
    assert!(!is_admitted() && fs::read_to_string(&copy).unwrap().contains("gone"));
}

#[test]
fn an_unusable_users_file_is_refused_and_the_fleet_file_can_replace_it() {
    let user = User::new();
    let _server = server(&user, "init");
    let _van = board(&user, "van", "van");
    let apply = |path: &std::path::Path, state| {
        write(&user, &format!("{FILE}\n[site.van]\ngateway.users_file = '{}'", path.display()));
        fleet(&user, "apply --wait 1s");
        wait_for_settings(&user, &[(state, 1)]);
    };
    wait_for_settings(&user, &[("current", 1)]);
    apply(user.home(), "refused");
    assert!(user.json(&["sites", "--cached"]).to_string().contains("cannot write the users"));
    assert!(sensor(&user, "van", "old").is_some());

    let [first, second] = ["first", "second"].map(|name| user.home().join(name));
    fs::write(&first, "").unwrap();
    fs::write(&second, "").unwrap();
    apply(&first, "current");
    fs::write(&first, b"# caf\xe9\n").unwrap();
    wait_for_settings(&user, &[("refused", 1)]);
    apply(&second, "current");
    assert!(sensor(&user, "van", "old").is_some());
}

#[test]
fn no_removal_is_silently_missed_after_damage_to_the_records() {
    let user = User::new();
    let server = server(&user, "init");
    let mut van = board(&user, "van", "van");
    let with_users = |names: &[&str]| {
        write(&user, &names.iter().fold(FILE.to_owned(), |file, name| format!("{file}users.{name} = 'x'\n")));
        succeeds(&user, "apply --wait 1s");
    };
    let users = || user.json(&["--node", "van", "user", "list"]).to_string();
    let data_dir = |node| user.home().join(".local/state/macula").join(node);
    with_users(&["anna", "bert"]);
    wait_for_settings(&user, &[("current", 1)]);
    let record = data_dir("van").join("assignment.json");

    stop(&user, "van", van);
    fs::write(&record, fs::read_to_string(&record).unwrap().replace("anna", "anne")).unwrap();
    write(&user, &format!("{FILE}users.bert = 'x'\nusers.carl = 'x'\nnode.metered = true"));
    succeeds(&user, "apply --wait 1s");
    van = board(&user, "van", "van");
    wait_for_settings(&user, &[("current", 1)]);
    assert!(!users().contains("anna") && users().contains("bert"));

    stop(&user, "van", van);
    for path in [record.with_extension("json.copy"), record] {
        fs::write(path, "").unwrap();
    }
    with_users(&[]);
    let _van = board(&user, "van", "van");
    wait_for_settings(&user, &[("refused", 1)]);
    let (code, printed) = fleet(&user, "apply --retry");
    assert!(code == 1 && printed.contains(": user `bert`, user `carl`, key `node.metered`"), "{printed}");
    user.json(&["--node", "van", "user", "remove", "carl"]);
    user.json(&["--node", "van", "config", "unset", "node.metered"]);
    write(&user, &format!("{FILE}users.bert = 'x'"));
    assert!(fleet(&user, "apply").1.contains("restart it: key `node.metered`"));
    user.json(&["--node", "van", "restart"]);
    wait_for_settings(&user, &[("current", 1)]);
    user.json(&["--node", "van", "config", "set", "--save", "rpc.default_timeout", "7s"]);
    succeeds(&user, "apply");

    let file = data_dir("node").join("fleet.json");
    let address = server.addr();
    stop(&user, "node", server);
    for path in [file.with_extension("json.copy"), file] {
        fs::remove_file(path).unwrap();
    }
    let _server =
        user.launch("node", &["start", "--name", "node", "--listen", &address, "-o", "ndjson"], &[]);
    assert!(
        user.ctl(&["sites", "--cached"]).stderr().contains("van waits for its settings: the server has lost")
    );
    assert!(succeeds(&user, "image").contains("warning: this node has no fleet file"));
    succeeds(&user, "apply");
    wait_for_settings(&user, &[("current", 1)]);
}

#[test]
fn a_site_joins_although_its_ports_and_files_are_unusable_and_recovers() {
    let user = User::with_relaxed_timing();
    let _server = user.start_reserved("node", &[]);
    let [mqtt_port, console_port] =
        [(); 2].map(|()| TcpListener::bind(macula_testkit::reserve_addr()).unwrap());
    let [address, console] = [&mqtt_port, &console_port].map(|port| port.local_addr().unwrap().to_string());
    let [users, certificate] = ["users", "missing.pem"].map(|name| user.home().join(name));
    let settings = format!(
        "[all]\ngateway.mqtt = '{address}'\nadmin.http = '{console}'\ngateway.users_file = '{}'\n\
         gateway.cert_file = '{}'\n",
        users.display(),
        certificate.display()
    );
    write(&user, &settings);
    succeeds(&user, "init");
    let _van = board(&user, "van", "van");
    wait_for_settings(&user, &[("current", 1)]);
    let health = || user.ctl(&["--site", "van", "health"]).stdout();
    wait_until("the report names each cause", || {
        [&address, &console, "gateway.users_file"].iter().all(|cause| health().contains(cause))
    });

    drop((mqtt_port, console_port));
    user.wait_for(&["--node", "van", "status"], "the listener", |status| status["doors"].is_array());
    assert!(sensor(&user, "van", "old").is_none());
    let add = ["user", "add", "sensor", "--file", users.to_str().unwrap()];
    assert_eq!(user.ctl_with(&add, b"old\n").code(), 0);
    wait_until("the user is admitted", || sensor(&user, "van", "old").is_some());
    wait_until("only the certificate is missing", || {
        let report = health();
        report.contains("gateway.cert_file") && !report.contains(&console)
    });
}

#[test]
fn a_broker_with_its_own_mesh_becomes_a_site_with_its_users_and_values() {
    let user = User::with_relaxed_timing();
    let _server = server(&user, "init");
    let config = user.home().join("macula.toml");
    let own = "node.data_dir = 'own'\ngateway.mqtt = '127.0.0.1:0'\ngateway.anonymous = 'never'\n";
    fs::write(&config, own).unwrap();
    let args = [
        "start",
        "--name",
        "home",
        "--listen",
        "127.0.0.1:0",
        "-o",
        "ndjson",
        "--config",
        config.to_str().unwrap(),
    ];
    let start = || user.launch("home", &args, &[("MACULA_SCOPE_NAME", "home")]);
    let anna = || Device::connect(&mqtt(&user, "home"), "lamp", Some(("anna", "secret")));
    let home = start();
    user.json(&["--node", "home", "mesh", "create", "home"]);
    assert_eq!(user.ctl_with(&["--node", "home", "user", "add", "anna"], b"secret\n").code(), 0);
    user.json(&["--node", "home", "log", "append", "own", "entry"]);
    anna().0.retain("meter/a", "exported");
    anna().0.retain("door/code", "private");
    anna().0.retain("sites/garden/pump", "private too");
    anna().0.retain("sites/home/gate", "private as well");
    let join = "join site.toml --config macula.toml";
    assert_eq!(fleet(&user, join).0, 9, "the node is running");
    stop(&user, "home", home);

    fs::write(&config, format!("{own}gateway.links_file = 'links.toml'")).unwrap();
    assert!(fleet(&user, join).1.contains("nothing was changed"));
    fs::write(&config, own).unwrap();
    succeeds(&user, join);
    let document: Value = serde_json::from_str(&succeeds(&user, &format!("{join} -o json"))).unwrap();
    assert_eq!(document["warnings"], serde_json::json!([]));
    let _home = start();
    wait_for_settings(&user, &[("current", 1)]);
    let values = user.wait_for(&["retained", "#"], "the value", |all| all.to_string().contains("exported"));
    assert!(!values.to_string().contains("private"), "{values}");
    let (mut lamp, _) = anna();
    lamp.subscribe("door/code");
    assert_eq!(lamp.receive().1, "private");
    lamp.subscribe("sites/garden/pump");
    assert_eq!(lamp.receive().1, "private too");
    lamp.subscribe("sites/home/gate");
    assert_eq!(lamp.receive().1, "private as well");
    assert!(sensor(&user, "home", "old").is_some());
    assert!(!user.ctl(&["events", "--level", "warn"]).stdout().contains("may not"));
    assert!(user.home().join("own/mesh.former/groups.redb").exists());
    assert!(!user.ctl(&["--node", "home", "health"]).stdout().contains("two groups"));
    assert!(fleet(&user, join).1.contains("is a site already"));
}

#[test]
fn a_broker_keeps_its_listeners_unless_the_fleet_file_takes_them_over() {
    let user = User::with_relaxed_timing();
    let _server = server(&user, "init");
    let config = user.home().join("macula.toml");
    fs::write(&config, "node.data_dir = 'own'\ngateway.listeners = ['mqtt 127.0.0.1:0 password']\n").unwrap();
    (0..2).for_each(|_| drop(succeeds(&user, "join site.toml --config macula.toml")));
    fs::copy(config, user.home().join("site.toml")).unwrap();
    let changed = format!("{FILE}[site.home]\ngateway.mqtt = '{}'\n", macula_testkit::reserve_addr());
    write(&user, &changed);
    succeeds(&user, "apply");
    let _home = board(&user, "home", "home");
    wait_for_settings(&user, &[("current", 1)]);
    let listeners = || user.json(&["--node", "home", "status"])["doors"].as_array().unwrap().len();
    assert_eq!(listeners(), 1);
    let own = user.json(&["--node", "home", "status"])["doors"][0]["addr"].clone();
    assert_ne!(Device::connect(own.as_str().unwrap(), "stranger", None).1, 0);

    write(&user, &format!("{changed}fleet.keep_listeners = false"));
    succeeds(&user, "apply");
    wait_until("the fleet's listener opens", || listeners() == 2);
    write(&user, FILE);
    succeeds(&user, "apply");
    wait_until("it closes again", || listeners() == 1);
    wait_for_settings(&user, &[("current", 1)]);
}

#[test]
fn a_listener_that_cannot_be_imported_stops_the_join() {
    let user = User::with_relaxed_timing();
    let _server = server(&user, "init");
    fs::write(user.home().join("macula.toml"), "node.data_dir = 'own'\n").unwrap();
    for line in ["mount_point guests/", "clientid_prefixes secure-"] {
        let listener = format!("listener 1883 127.0.0.1\nallow_anonymous true\n{line}\n");
        fs::write(user.home().join("mosquitto.conf"), listener).unwrap();
        let (_, refusal) = fleet(&user, "join site.toml --config ./macula.toml --mosquitto mosquitto.conf");
        assert!(refusal.contains("nothing was changed") && refusal.contains("listeners"), "{refusal}");
    }
}

#[test]
fn a_broker_that_changes_its_name_before_it_has_joined_keeps_its_latest_values() {
    let user = User::with_relaxed_timing();
    let _server = server(&user, "init --approval");
    let [image, config] = ["site.toml", "macula.toml"].map(|name| user.home().join(name));
    let ticket = fs::read(&image).unwrap();
    let device = || Device::connect(&mqtt(&user, "home"), "meter", None).0;
    fs::write(&image, "node.data_dir = 'own'\ngateway.mqtt = '127.0.0.1:0'\n").unwrap();
    let home = board(&user, "home", "raspberrypi");
    device().retain("meter/a", "stale");
    stop(&user, "home", home);
    fs::rename(&image, &config).unwrap();
    fs::write(&image, ticket).unwrap();
    succeeds(&user, "join site.toml --config macula.toml");
    fs::copy(config, image).unwrap();

    let home = board(&user, "home", "raspberrypi");
    device().retain("meter/a", "latest");
    device().retain("meter/b", "latest");
    stop(&user, "home", home);
    let _home = board(&user, "home", "home");
    user.wait_for(&["fleet", "waiting"], "the request", |waiting| waiting.to_string().contains(r#""home""#));
    succeeds(&user, "approve home");
    let has_both = |values: &Value| values.to_string().matches("latest").count() == 2;
    user.wait_for(&["retained", "sites/home/#"], "the values", has_both);
}

#[test]
fn a_broker_without_users_keeps_admitting_devices_that_send_a_name() {
    let user = User::with_relaxed_timing();
    let _server = server(&user, "init");
    let config = user.home().join("macula.toml");
    fs::write(&config, "node.data_dir = 'own'\ngateway.mqtt = '127.0.0.1:0'\n").unwrap();
    succeeds(&user, "join site.toml --config macula.toml");
    fs::copy(config, user.home().join("site.toml")).unwrap();
    let home = board(&user, "home", "home");
    wait_for_settings(&user, &[("current", 1)]);
    assert_eq!(Device::connect(&mqtt(&user, "home"), "plug", Some(("DVES_USER", "DVES_PASS"))).1, 0);
    assert!(sensor(&user, "home", "wrong").is_none());
    assert!(sensor(&user, "home", "old").is_some());

    let users = user.home().join("own/users");
    fs::remove_file(&users).unwrap();
    fs::create_dir(users).unwrap();
    stop(&user, "home", home);
    let _home = board(&user, "home", "home");
    assert!(sensor(&user, "home", "wrong").is_none(), "an unreadable file may have the user");
}
