//! Node discovery, and the diagnostics of `check` when it fails.

use std::net::UdpSocket;

use macula_testkit::blocking::wait_until;
use serde_json::Value;

use crate::support::User;

/// Runs `check`, and returns the failed checks and the exit code. Each failure must suggest a fix.
fn failures(user: &User, args: &[&str], env: &[(&str, &str)]) -> (Vec<String>, i32) {
    let mut command = user.command(&[&["check"], args, &["-o", "json"]].concat());
    let checked = command.envs(env.iter().copied()).output().unwrap();
    let checks: Value = serde_json::from_slice(&checked.stdout).unwrap();
    let failed = checks.as_array().unwrap().iter().filter(|check| check["result"] == "failure");
    let failed = failed.map(|check| {
        assert!(check["mend"].is_string(), "{check}");
        check["check"].as_str().unwrap().to_owned()
    });
    (failed.collect(), checked.status.code().unwrap())
}

#[test]
fn check_diagnoses_join_problems_before_start() {
    let user = User::new();
    let a = user.start("a", &["--realm", "factory"]);
    let _b = user.start("b", &["--realm", "factory", "--join", &a.addr()]);
    assert_eq!(failures(&user, &[&a.addr()], &[("MACULA_NODE_REALMS", "factory")]), (vec![], 0));
    assert_eq!(failures(&user, &[&a.addr()], &[]), (vec!["realm".into()], 1));
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let quickly = [("MACULA_QUIC_HANDSHAKE_TIMEOUT", "300ms")];
    assert_eq!(failures(&user, &[&silent], &quickly), (vec!["udp".into()], 10));

    assert_eq!(user.ctl(&["check"]).code(), 3, "no node is called `node`");
    assert_eq!(failures(&user, &["--node", "b", "--wait", "30s"], &[]), (vec![], 0));
    assert_eq!(failures(&user, &["--node", "b", &a.addr()], &[]), (vec![], 0));
    let shown = user.ctl(&["--node", "b", "check"]).stdout();
    assert!(shown.contains("2 members, joined through 127.0.0.1:"), "{shown}");
}

#[test]
fn dev_nodes_join_only_the_same_users_nodes() {
    let user = User::new();
    let other = User::new();
    let dev = |user: &User, nodes: &str, more: &[&str]| {
        let args = [&["dev", "--nodes", nodes, "-o", "ndjson"], more].concat();
        let mut nodes = user.streamed(user.command(&args), "");
        nodes.json();
        nodes
    };
    let _first = dev(&user, "2", &[]);
    let _apart = dev(&other, "1", &[]);
    user.wait_for_members("dev1", 2);
    let program = [("MACULA_BOOTSTRAP_MULTICAST", "true")];
    let args = ["start", "--name", "mine", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let _mine = user.launch("mine", &args, &program);
    user.wait_for_members("mine", 3);
    let status = user.json(&["--node", "mine", "status"]);
    assert_eq!(status["mesh"], "joined");
    other.wait_for_members("dev1", 1);
}

#[test]
fn lone_node_fails_the_check_if_it_expects_others() {
    let user = User::new();
    let start = ["start", "--listen", "127.0.0.1:0", "-o", "ndjson"];
    let _node = user.launch("node", &start, &[("MACULA_PLATFORM_FOUNDERS_EXPECTED", "3")]);
    wait_until("the check reports the cause", || {
        user.ctl(&["check"]).stdout().contains("`platform.founders_expected` is 3")
    });
    assert!(failures(&user, &[], &[]).0.contains(&"mesh".to_owned()));
}

/// C source of a shim that makes `socket` behave like a kernel without IPv6.
const WITHOUT_IPV6: &str = "#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int socket(int family, int type, int protocol) {
    if (family != AF_INET6) return syscall(SYS_socket, family, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}";

#[cfg(target_os = "linux")]
#[test]
fn node_listens_on_ipv4_without_ipv6() {
    let user = User::new();
    user.script("without.c", WITHOUT_IPV6);
    assert!(user.shell("cc -shared -fPIC without.c -o without.so").output().unwrap().status.success());
    let library = user.home().join("without.so");
    let start = ["start", "--name", "a", "--listen", "[::]:0", "-o", "ndjson"];
    let a = user.launch("a", &start, &[("LD_PRELOAD", library.to_str().unwrap())]);
    let port = a.addr().strip_prefix("0.0.0.0:").expect("it listens on IPv4").to_owned();
    let _b = user.start("b", &["--join", &format!("127.0.0.1:{port}")]);
    user.wait_for_members("a", 2);
}

#[test]
fn default_ports_are_kept_across_restarts() {
    let user = User::new();
    let start = |name| user.launch(name, &["start", "--name", name, "-o", "ndjson"], &[]);
    let a = start("a");
    let b = start("b");
    let addrs = [a.addr(), b.addr()];
    assert_ne!(addrs[0], addrs[1]);
    a.kill();
    b.kill();
    let b = start("b");
    assert_eq!(b.addr(), addrs[1], "the port is kept although a lower one is free");

    std::fs::write(user.home().join(".local/state/macula/a/port"), "garbage").unwrap();
    let a = start("a");
    user.wait_for_log("a", "cannot read the port of the last run");
    assert_ne!(a.addr(), b.addr());
}
