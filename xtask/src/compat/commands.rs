//! Runs a release's `macula_ctl` against a current node, as a script does that was not upgraded with the node.
//!
//! Every command that succeeds against the release's own node must succeed, and print the same JSON fields.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::upgrade::tempdir;
use crate::command::output;
use crate::mesh::NodeProcess;

/// Commands in the order in which they run. A release may lack some.
const SCRIPT: &[&str] = &[
    "status",
    "members",
    "peers",
    "health",
    "config list",
    "config get node.name",
    "tags set zone=garden",
    "tags list",
    "seeds list",
    "routing-table",
    "publish meter.hall 21.5 --retain",
    "retained meter.#",
    "subscribe --durable archive meter.# --count 0",
    "durable list",
    "durable losses",
    "outbox",
    "subscriptions",
    "registrations",
    "state set colour green",
    "state get colour",
    "state list",
    "log append orders chair",
    "log read orders",
    "log retain orders --entries 100",
    "log capture readings meter.#",
    "log captures",
    "log history readings",
    "log list",
    // `lock run` may return before the lock is released, so a later list would have a row only in some runs.
    "lock list",
    "lock run pump -- true",
    "election list",
    "raft status",
    "raft members",
    "mesh create home",
    "mesh show",
    "cert show",
    "invite",
    "invite list",
    "authz show",
    "sites",
    "token create ben --role operator",
    "token list",
    "user list",
    "clients",
    "links",
    "plugin list",
    "backup node.tar",
    "debug bundle",
];

/// The top-level fields of a command's output, or its error message.
type Outcome = Result<BTreeSet<String>, String>;

pub(super) fn run(released: &Path, current: &Path) -> Result<(), String> {
    let expected = run_script(released, released)?;
    let found = run_script(released, current)?;
    let mut compared = 0;
    let mut breaks = Vec::new();
    for ((line, expected), found) in SCRIPT.iter().zip(expected).zip(found) {
        let Ok(expected) = expected else { continue };
        compared += 1;
        match found {
            Ok(found) => {
                breaks.extend(expected.difference(&found).map(|field| format!("`{line}` lacks `{field}`")));
            }
            Err(problem) => breaks.push(problem),
        }
    }
    println!("commands: compared the {compared} of {} that the release has", SCRIPT.len());
    if compared == 0 {
        return Err("no command works against the release's own node".into());
    }
    if breaks.is_empty() { Ok(()) } else { Err(breaks.join("\n")) }
}

/// Runs the script with the program `client` against a new node of the program `server`.
fn run_script(client: &Path, server: &Path) -> Result<Vec<Outcome>, String> {
    let client = std::path::absolute(client).map_err(|error| format!("{}: {error}", client.display()))?;
    let home = tempdir()?;
    let mut node = NodeProcess::new(server, &home, "a".into(), &[]);
    node.start(None)?;
    let run = |line: &&str| {
        let mut command = Command::new(&client);
        command.arg("--node").arg(node.admin().socket()).args(["-o", "json"]).args(line.split(' '));
        command.current_dir(&home);
        output(command).map(|printed| fields(&printed))
    };
    let outcomes = SCRIPT.iter().map(run).collect();
    node.stop()?;
    std::fs::remove_dir_all(&home).map_err(|error| format!("{}: {error}", home.display()))?;
    Ok(outcomes)
}

/// Returns the fields of a JSON object, or of the first element of an array.
fn fields(printed: &str) -> BTreeSet<String> {
    let json: Value = serde_json::from_str(printed).unwrap_or_default();
    let object = json.get(0).unwrap_or(&json).as_object();
    object.into_iter().flat_map(|object| object.keys().cloned()).collect()
}
