//! Runs the instructions in docs/reference/certificates.md.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::docs::blocks;
use crate::support::{NodeProcess, User, alive};

const MANUAL: &str = include_str!("../../../docs/reference/certificates.md");

/// Runs the manual's shell block that contains `what` in `directory`.
pub(crate) fn follow(what: &str, directory: &Path) {
    let script = blocks(MANUAL, "sh").find(|script| script.contains(what)).unwrap();
    let done = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(done.status.success(), "{script}{}", String::from_utf8_lossy(&done.stderr));
}

/// Creates a node directory with a key, a certificate and a revocation list.
pub(crate) fn certified(user: &User, name: &str) -> PathBuf {
    let authority = user.home().join("authority");
    let directory = user.home().join(name);
    fs::create_dir(&directory).unwrap();
    for file in ["authority.key", "authority.pem", "revoked.pem"] {
        fs::copy(authority.join(file), directory.join(file)).unwrap();
    }
    follow("openssl req -new", &directory);
    fs::write(directory.join("node.toml"), blocks(MANUAL, "toml").next().unwrap()).unwrap();
    directory
}

fn start(user: &User, name: &str, join: &[&str]) -> NodeProcess {
    let file = user.home().join(name).join("node.toml");
    user.start(name, &[&["--config", file.to_str().unwrap()], join].concat())
}

#[test]
#[ignore = "needs openssl"]
fn revoked_node_is_excluded_and_reports_why_needs_openssl() {
    let user = User::new();
    let authority = user.home().join("authority");
    fs::create_dir(&authority).unwrap();
    follow("openssl req -x509", &authority);
    // Create the initial revocation list by revoking the authority's own certificate, which no node uses.
    fs::copy(authority.join("authority.pem"), authority.join("node.pem")).unwrap();
    follow("-revoke", &authority);
    let a = certified(&user, "a");
    let b = certified(&user, "b");
    let file = b.join("node.toml").display().to_string();
    let checked = user.ctl(&["config", "check", &file]);
    assert_eq!((checked.code(), checked.stdout()), (0, format!("{file} is valid\n")), "{}", checked.stderr());

    let listener = start(&user, "a", &[]);
    let _b = start(&user, "b", &["--join", &listener.addr()]);
    user.wait_for_members("a", 2);
    let stranger = user.ctl(&["check", &listener.addr()]);
    let shown = stranger.stdout();
    assert!(
        stranger.code() == 1 && shown.contains("certificate") && shown.contains("--join TICKET"),
        "{shown}"
    );

    fs::copy(b.join("node.pem"), authority.join("node.pem")).unwrap();
    follow("-revoke", &authority);
    fs::copy(authority.join("revoked.pem"), a.join("revoked.pem")).unwrap();
    let refused = |status: &serde_json::Value| {
        let health = status["health"].as_str().unwrap();
        health.contains("peers refuse this node's certificate") && health.contains("it is revoked")
    };
    user.wait_for(&["--node", "b", "status"], "refused", refused);
    user.wait_for_log("b", "peers refuse this node's certificate");
    user.wait_for(&["--node", "a", "members"], "alone", |members| alive(members).len() == 1);
}
