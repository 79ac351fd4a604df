//! Inbound and outbound links between the mesh under upgrade and a second mesh.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;
use serde_json::json;

use crate::admin::{Admin, REQUEST_TIMEOUT};
use crate::mesh::{NodeProcess, traffic};

/// Time to wait for a probe before sending the next one.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Configures `from` to dial the gateway of `to`. The link carries the topics below `name` both ways, and the
/// MQTT readings.
pub(super) fn configure(home: &Path, name: &str, from: &mut NodeProcess, to: &str) -> Result<(), String> {
    let file = home.join(format!("{name}.toml"));
    let procedure = traffic::PROCEDURE;
    let link = format!(
        "[{name}]\nurl = \"http://{to}\"\nsend = [\"{name}.out\", \"home.#\"]\nreceive = [\"{name}.in\"]\n\
         call = [\"{procedure}\"]\nprefix = \"{name}\"\nprefix_there = \"{name}\"\n"
    );
    fs::write(&file, link).map_err(|error| format!("{}: {error}", file.display()))?;
    from.env.push(("MACULA_GATEWAY_LINKS_FILE", file.display().to_string()));
    Ok(())
}

/// Waits until the link `name` forwards messages in both directions, and calls from the dialling side.
pub(super) fn check(name: &str, dialling: &Admin, dialled: &Admin, timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    for (direction, from, to) in [("out", dialling, dialled), ("in", dialled, dialling)] {
        let topic = format!("{name}.{direction}");
        let mut messages = to.lines(&format!("/v1/subscribe?pattern={name}.{topic}"), PROBE_TIMEOUT)?;
        let probe = json!({ "topic": topic, "encoding": "json", "payload": 1 }).to_string();
        let mut line = String::new();
        loop {
            from.request("POST", "/v1/publish", &probe, REQUEST_TIMEOUT)?;
            if messages.next(&mut line)?.is_some_and(|event| event["topic"].is_string()) {
                break;
            }
            if Instant::now() > deadline {
                return Err(format!("link `{name}` does not carry `{topic}`"));
            }
        }
    }
    let call =
        json!({ "procedure": format!("{name}.{}", traffic::PROCEDURE), "encoding": "json", "payload": 2 });
    retry(deadline.saturating_duration_since(Instant::now()), || {
        match dialling.request("POST", "/v1/call", &call.to_string(), REQUEST_TIMEOUT) {
            Ok(reply) if reply["payload"] == 2 => Ok(()),
            reply => Err(format!("link `{name}` does not forward calls: {reply:?}")),
        }
    })
}
