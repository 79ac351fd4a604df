//! Every refusal by the policy exits with code 6 and names the cause.

use crate::support::User;

/// Replaces the node's policy with one that allows only names that the tests do not use.
fn forbid_everything(user: &User) {
    let file = user.home().join("policy.toml");
    std::fs::write(&file, "[everybody]\nsubscribe = [\"other\"]\nlog = [\"other\"]\n").unwrap();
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
