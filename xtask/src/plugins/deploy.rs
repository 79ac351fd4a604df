//! Deployment of a module to a running node.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs};

use super::failed;
use crate::admin::REQUEST_TIMEOUT;
use crate::command::output;
use crate::mesh::{NodeProcess, Settings};

const SETTINGS: Settings = &[("MACULA_PLUGINS_ENABLED", "true")];

/// Time for the plugin's output to arrive.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that `module` behaves like the `celsius` example on a new node. Keeps the node's log on failure.
pub(super) fn converts_on_a_node(binary: &Path, module: &Path) -> Result<(), String> {
    // A socket's path below the target directory could exceed the length limit.
    let home = env::temp_dir().join(format!("macula-plugins-{}", std::process::id()));
    fs::create_dir_all(&home).map_err(failed(&home))?;
    let mut node = NodeProcess::new(binary, &home, "plugins".into(), SETTINGS);
    node.start(None)?;
    let outcome = deploy_and_publish(&node, module).and(node.stop());
    outcome.map_err(|problem| format!("{problem}; see the node's log in {}", home.display()))?;
    fs::remove_dir_all(&home).map_err(failed(&home))
}

fn deploy_and_publish(node: &NodeProcess, module: &Path) -> Result<(), String> {
    let admin = node.admin();
    let mut add = Command::new(&node.binary);
    add.arg("--node").arg(admin.socket());
    add.args(["plugin", "add", "celsius"]).arg(module).args(["--on", "raw.#", "--wait", "60s"]);
    output(add)?;

    let mut events = admin.lines("/v1/subscribe?pattern=celsius.*", OUTPUT_TIMEOUT)?;
    let reading = r#"{"topic":"raw.t","encoding":"json","payload":70.2}"#;
    admin.request("POST", "/v1/publish", reading, REQUEST_TIMEOUT)?;
    let mut line = String::new();
    let deadline = Instant::now() + OUTPUT_TIMEOUT;
    while Instant::now() < deadline {
        let Some(event) = events.next(&mut line)? else { continue };
        if event["topic"].is_string() {
            let is_expected = event["topic"] == "celsius.t" && event["payload"] == 21.2;
            return if is_expected { Ok(()) } else { Err(format!("unexpected output: {event}")) };
        }
    }
    Err("the plugin published nothing".into())
}
