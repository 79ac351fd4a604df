//! Controlling applications with embedded nodes through `macula_ctl`.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use macula_testkit::TIMEOUT;
use macula_testkit::process::Process;

use crate::support::User;

/// The `thermostat` example, which prints its socket path once it is running.
struct Thermostat {
    process: Process,
    socket: PathBuf,
}

impl Thermostat {
    fn start(user: &User) -> Self {
        let home = user.home();
        let mut command = Command::new(macula_testkit::example("thermostat"));
        command.env("HOME", home).env("XDG_RUNTIME_DIR", home.join("run")).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command).unwrap();
        let mut printed = String::new();
        BufReader::new(process.take_stdout().unwrap()).read_line(&mut printed).unwrap();
        let socket =
            printed.trim_end().strip_prefix("admin socket: ").unwrap_or_else(|| panic!("{printed}")).into();
        Self { process, socket }
    }
}

#[test]
fn application_is_reachable_by_name_until_it_exits() {
    let user = User::new();
    let mut first = Thermostat::start(&user);
    let status = user.json(&["--node", "thermostat", "status"]);
    assert_eq!(status["name"], "thermostat");
    assert_eq!(status["health"], "healthy");
    assert_eq!(status["pid"], first.process.id().unwrap());
    let set = user.ctl(&["--node", "thermostat", "call", "thermostat.set", "21.5"]);
    assert_eq!(set.stdout().trim(), "21.5", "{}", set.stderr());
    let refused = user.ctl(&["--node", "thermostat", "log", "debug"]);
    assert!(refused.stderr().contains("controlled by its application"), "{}", refused.stderr());
    assert_eq!(user.json(&["--node", "thermostat", "config", "get", "log.level"])["value"], "info");

    // A remote query needs no local node and leaves no trace in the mesh.
    let at = status["listen"][0].as_str().unwrap();
    let members = user.json(&["--at", at, "members"]);
    assert_eq!((members.as_array().unwrap().len(), &members[0]["id"]), (1, &status["id"]));
    assert_eq!(user.json(&["--at", at, "providers", "thermostat.set"])[0]["id"], status["id"]);
    assert_eq!(user.json(&["--node", "thermostat", "members", "--all"]).as_array().unwrap().len(), 1);
    assert_eq!(user.ctl(&["--at", at, "publish", "home.wanted", "20"]).code(), 2);

    // Start a second instance, and then a third after both were killed.
    let mut second = Thermostat::start(&user);
    assert_eq!(user.json(&["--node", "thermostat-2", "status"])["pid"], second.process.id().unwrap());
    let nodes = user.json(&["nodes"]);
    let names: Vec<_> = nodes.as_array().unwrap().iter().map(|node| node["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["thermostat", "thermostat-2"]);
    for killed in [&mut first, &mut second] {
        killed.process.kill().unwrap();
        assert!(killed.socket.exists() || cfg!(windows), "a killed process leaves its socket behind on Unix");
    }
    let mut third = Thermostat::start(&user);
    assert_eq!(third.socket, first.socket);

    let stopped = user.ctl(&["--node", "thermostat", "stop"]);
    assert_eq!(stopped.code(), 0, "{}", stopped.stderr());
    assert!(third.process.wait(TIMEOUT).unwrap().success());
    assert!(!third.socket.exists());
}
