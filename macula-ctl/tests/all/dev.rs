//! The temporary data directories of `macula_ctl dev`.

use std::fs;
use std::path::PathBuf;

use macula_testkit::blocking::wait_until;
use macula_testkit::process::{Process, send_signal};
use macula_testkit::{TIMEOUT, reserve_addr};

use crate::support::User;

/// Starts three nodes, and waits until they know each other.
fn start_dev(user: &User) -> Process {
    let mut command = user.command(&["dev", "--nodes", "3", "--alone"]);
    let dev = Process::spawn(command.stderr(fs::File::create(user.log("dev")).unwrap())).unwrap();
    user.wait_for_log("dev", "Ctrl-C");
    user.wait_for_members("dev1", 3);
    dev
}

fn interrupt(mut dev: Process) {
    send_signal("INT", dev.id().unwrap()).unwrap();
    assert!(dev.wait(TIMEOUT).unwrap().success());
}

#[track_caller]
fn run(user: &User, line: &str) {
    let outcome = user.ctl_with(&line.split(' ').collect::<Vec<_>>(), b"a long secret\n");
    assert_eq!(outcome.code(), 0, "{line}: {}", outcome.stderr());
}

#[cfg(unix)]
#[test]
fn nodes_store_data_until_dev_exits() {
    let user = User::with_relaxed_timing();
    let dev = start_dev(&user);
    let printed = user.wait_for_log("dev", "deleted on exit");
    let data = printed.split("the nodes' data is in ").nth(1).unwrap().split(',').next().unwrap();
    let data = PathBuf::from(data);
    #[cfg(unix)]
    assert_eq!(crate::support::mode(data.as_ref()), 0o700);

    let guest = wat::parse_str(include_str!("plugins/guest.wat")).unwrap();
    fs::write(user.home().join("guest.wasm"), guest).unwrap();
    run(&user, "--node dev1 config set plugins.enabled true");
    run(&user, "--node dev1 plugin add relay ~/guest.wasm --on raw.# --wait 30s");
    run(&user, "--node dev1 user add anna");
    run(&user, "--node dev2 lock run inventory -- true");
    let subscribe = ["--node", "dev2", "subscribe", "--durable", "archive", "meter.#", "-o", "ndjson"];
    let mut archive = user.stream(&subscribe, "subscribed to");
    run(&user, "--node dev3 publish --ack meter.water 7");
    assert_eq!(archive.json()["topic"], "meter.water");

    interrupt(dev);
    assert!(!data.exists(), "{} was left behind", data.display());
}

#[test]
fn a_permanent_node_keeps_its_locks_when_dev_is_killed() {
    let user = User::with_relaxed_timing();
    let own = user.start("own", &[]);
    run(&user, "--node own lock run inventory -- true");
    let mut dev = start_dev(&user);
    run(&user, &format!("--node dev1 join {}", own.addr()));
    user.wait_for_members("own", 4);
    run(&user, "--node dev2 lock run inventory -- true");
    assert_eq!(user.json(&["--node", "dev2", "config", "get", "platform.eligible"])["value"], false);

    dev.kill().unwrap();
    run(&user, "--node own lock run inventory -- true");
}

#[cfg(unix)]
#[test]
fn a_signal_during_the_start_leaves_no_data() {
    let user = User::new();
    let has_data = || {
        let mut entries = fs::read_dir(user.home()).unwrap();
        entries.any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with("macula-dev-"))
    };
    let dev = Process::spawn(&mut user.command(&["dev", "--nodes", "64", "--alone"])).unwrap();
    wait_until("the directory exists", has_data);
    interrupt(dev);
    assert!(!has_data());
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs mosquitto"]
fn mqtt_message_reaches_another_node_needs_mosquitto() {
    let user = User::new();
    let _dev = start_dev(&user);
    let port = reserve_addr().port();
    run(&user, &format!("--node dev1 config set gateway.mqtt {port}"));
    let mut rooms = user.stream(&["--node", "dev3", "subscribe", "home.*"], "subscribed to");
    let published = user.shell(&format!("mosquitto_pub -p {port} -q 1 -t home/attic -m 18.5")).status();
    assert!(published.unwrap().success());
    assert_eq!(rooms.line().split_whitespace().collect::<Vec<_>>(), ["home.attic", "18.5"]);
}

#[cfg(unix)]
#[test]
fn nodes_run_without_a_usable_temporary_directory() {
    let user = User::new();
    let missing = user.home().join("missing");
    let mut command = user.command(&["dev", "--nodes", "1", "--alone"]);
    command.env("TMPDIR", &missing).stderr(fs::File::create(user.log("dev")).unwrap());
    let dev = Process::spawn(&mut command).unwrap();
    let printed = user.wait_for_log("dev", "Ctrl-C");
    assert!(printed.contains(missing.to_str().unwrap()) && printed.contains("$TMPDIR"), "{printed}");
    interrupt(dev);
}
