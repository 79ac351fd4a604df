//! The programs and privileges that some tests need.
//!
//! Such a test has `needs_NAME` in its name and fails without it. It is marked as ignored, so that `cargo test` passes on
//! any machine.

use std::path::Path;
use std::process::Command;

use crate::web;

pub(super) const ALL: [&str; 8] =
    ["curl", "influxd", "mosquitto", "openssl", "promtool", "python3", "root", "victoria"];

/// Returns whether the test `name` needs any of `requirements`.
pub(super) fn needs_any(name: &str, requirements: &[&str]) -> bool {
    requirements.iter().any(|requirement| name.contains(&format!("needs_{requirement}")))
}

/// Returns the requirements that this machine does not meet, and prints a note for each.
pub(super) fn missing() -> Vec<&'static str> {
    let missing: Vec<_> = ALL.into_iter().filter(|requirement| !is_available(requirement)).collect();
    for requirement in &missing {
        println!("note: skipping the tests that need {requirement}");
    }
    missing
}

fn is_available(requirement: &str) -> bool {
    match requirement {
        "root" => Command::new("id").arg("-u").output().is_ok_and(|id| id.stdout == b"0\n"),
        // Debian packages the broker and its clients separately, and installs the broker outside a user's PATH.
        "mosquitto" => {
            let has_broker = web::find("mosquitto").is_some() || Path::new("/usr/sbin/mosquitto").exists();
            has_broker && web::find("mosquitto_pub").is_some()
        }
        "victoria" => web::find("victoria-metrics").is_some(),
        program => web::find(program).is_some(),
    }
}
