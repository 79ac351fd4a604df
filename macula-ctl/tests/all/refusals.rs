//! Every policy denial exits with code 6 and states the cause.

#![cfg(unix)]

use crate::support::User;

/// Replaces the node's policy with one that allows only the name `other`.
fn forbid_everything(user: &User) {
    let file = user.home().join("policy.toml");
    std::fs::write(&file, "[everybody]\nsubscribe = [\"other\"]\npublish = [\"other\"]\nlog = [\"other\"]\n")
        .unwrap();
    assert_eq!(user.ctl(&["config", "set", "security.policy_file", file.to_str().unwrap()]).code(), 0);
}

#[test]
fn forbidden_commands_exit_with_code_6() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let ctl = |line: &str| user.ctl(&line.split(' ').collect::<Vec<_>>());
    for line in ["publish door 1 --retain", "log append orders one", "state set colour green"] {
        assert_eq!(ctl(line).code(), 0, "{line}");
    }
    assert_eq!(ctl("log delete missing").code(), 4);
    assert_eq!(ctl("retained missing --clear").code(), 0);
    forbid_everything(&user);
    for line in [
        "publish door 2",
        "publish door 2 --ack",
        "publish door 2 --retain",
        "retained door",
        "retained door --clear",
        "retained missing --clear",
        "retained # --clear --yes",
        "subscribe door",
        "call open now",
        "serve open --exec cat",
        "log append orders two",
        "log read orders",
        "log tail orders",
        "log retain orders --entries 5",
        "log delete orders",
        "log delete orders --yes",
        "log delete missing",
        "lock run printer -- true",
        "election campaign chair",
        "state get colour",
        "state set colour red",
        "state delete colour",
        "state watch colour",
    ] {
        let outcome = ctl(line);
        assert_eq!(outcome.code(), 6, "{line}: {}", outcome.stderr());
        assert!(outcome.stderr().contains("may not"), "{line}: {}", outcome.stderr());
    }
}

#[test]
fn running_commands_exit_with_code_6_when_their_right_is_removed() {
    let user = User::new();
    let _node = user.start("node", &[]);
    assert_eq!(user.ctl(&["state", "set", "colour", "green"]).code(), 0);
    let start = |line: &str, ready: &str| user.stream(&line.split(' ').collect::<Vec<_>>(), ready);
    let mut allowed = start("subscribe other", "subscribed");
    let mut forbidden =
        vec![start("subscribe door", "subscribed"), start("serve open --exec cat", "serving")];
    for line in ["state watch colour", "election campaign chair"] {
        let mut stream = start(line, "");
        stream.line();
        forbidden.push(stream);
    }
    forbid_everything(&user);
    for stream in forbidden {
        let (code, stderr) = stream.end();
        assert_eq!(code, Some(6), "{stderr}");
        assert!(stderr.contains("a new policy"), "{stderr}");
    }
    assert_eq!(user.ctl(&["publish", "other", "still here"]).code(), 0);
    assert!(allowed.line().ends_with("still here"));
}
