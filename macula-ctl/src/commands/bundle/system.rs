//! System and process information from `/proc`.

use std::fs;
use std::path::Path;
use std::thread::available_parallelism;

use serde_json::{Map, Value, json};

/// Returns the OS version, load, memory and open files of the machine and of process `pid`.
pub(super) fn facts(pid: u32) -> Value {
    let process = |file: &str| read(format!("/proc/{pid}/{file}"));
    let memory = read("/proc/meminfo");
    let status = process("status");
    let limits = process("limits");
    json!({
        "system": named(&read("/etc/os-release"), "PRETTY_NAME=").map(|name| name.trim_matches('"').to_owned()),
        "kernel": read("/proc/sys/kernel/osrelease").trim(),
        "architecture": std::env::consts::ARCH,
        "processors": available_parallelism().map_or(0, usize::from),
        "load": read("/proc/loadavg").trim(),
        "memory": fields(&memory, &["MemTotal", "MemAvailable", "SwapTotal", "SwapFree"]),
        "process": fields(&status, &["VmRSS", "VmHWM", "Threads", "State"]),
        "open_files": fs::read_dir(format!("/proc/{pid}/fd")).map(Iterator::count).ok(),
        "open_files_max": named(&limits, "Max open files").and_then(|limits| limits.split_whitespace().next().map(str::to_owned)),
    })
}

/// Reads a file, or returns an empty string on error.
fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the rest of the first line that starts with `name`.
fn named(text: &str, name: &str) -> Option<String> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(|value| value.trim().to_owned())
}

fn fields(text: &str, names: &[&str]) -> Value {
    let field = |name: &&str| Some(((*name).to_owned(), named(text, &format!("{name}:"))?.into()));
    Value::Object(names.iter().filter_map(field).collect::<Map<_, _>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_described() {
        let facts = facts(std::process::id());
        for name in ["kernel", "load", "open_files", "open_files_max"] {
            assert!(!matches!(&facts[name], Value::Null), "{name}: {facts:#}");
        }
        assert!(facts["memory"]["MemTotal"].as_str().is_some_and(|size| size.ends_with("kB")), "{facts:#}");
        assert!(facts["process"]["VmRSS"].is_string(), "{facts:#}");
    }
}
