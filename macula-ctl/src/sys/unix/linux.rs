//! Information that Linux provides in `/proc`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;

use serde_json::{Map, Value, json};
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// The running program, even if its file has been deleted.
pub(super) const OWN_PROGRAM: Option<&str> = Some("/proc/self/exe");

/// Advice for a program that starts a service.
pub(crate) const DETACH_ADVICE: &str = "start it with `setsid` and redirect its output";

pub(super) const DEFAULT_SOCKET_DIR: &str = "$XDG_RUNTIME_DIR/macula";

pub(super) const MOSQUITTO_CONF: &str = "/etc/mosquitto/mosquitto.conf";

/// The kernel's table of Unix sockets.
const TABLE: &str = "/proc/net/unix";

/// Flags of a listening socket in that table.
const LISTENING_FLAGS: &str = "00010000";

/// Returns the program that opens links. There is none without a display, where `xdg-open` would take over the
/// terminal.
pub(super) fn link_opener() -> Option<&'static str> {
    let is_set = |variable| std::env::var_os(variable).is_some_and(|value| !value.is_empty());
    (is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")).then_some("xdg-open")
}

/// Waits until the reader closes `pipe`.
pub(super) async fn reader_gone(pipe: &pipe::Sender) -> std::io::Result<()> {
    while !pipe.ready(Interest::ERROR).await?.is_error() {}
    Ok(())
}

/// Returns whether a process is stopped, for example by Ctrl-Z or a debugger.
pub(super) fn is_process_stopped(pid: u32) -> bool {
    is_stopped(&read(format!("/proc/{pid}/stat")))
}

/// Returns a process's limit of open files, if it has reached it.
pub(super) fn reached_open_files_max(pid: u32) -> Option<usize> {
    // The files of another user's process cannot be listed, and count as zero.
    let open = fs::read_dir(format!("/proc/{pid}/fd")).map(Iterator::count).unwrap_or(0);
    open_files_max(&read(format!("/proc/{pid}/limits"))).filter(|limit| open >= *limit)
}

/// Checks the state field of `/proc/PID/stat`. It follows the last `)`, since the process name may contain
/// any character.
fn is_stopped(stat: &str) -> bool {
    stat.rsplit(") ").next().is_some_and(|fields| fields.starts_with(['T', 't']))
}

/// Parses the soft limit on open files from `/proc/PID/limits`.
fn open_files_max(limits: &str) -> Option<usize> {
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    limit?.split_whitespace().next()?.parse().ok()
}

/// Returns whether a process group has a live member. Zombies do not count, since a container may never reap
/// them.
pub(super) fn is_group_running(group: i32) -> bool {
    let processes = fs::read_dir("/proc").into_iter().flatten().filter_map(Result::ok);
    let mut stats = processes.filter_map(|process| fs::read_to_string(process.path().join("stat")).ok());
    stats.any(|stat| runs_in(group, &stat))
}

/// Checks a `/proc/PID/stat` line, in which the name is followed by the state, parent and process group.
fn runs_in(group: i32, stat: &str) -> bool {
    let mut fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    let runs = fields.next().is_some_and(|state| !matches!(state, "Z" | "X"));
    runs && fields.nth(1).and_then(|group| group.parse().ok()) == Some(group)
}

/// Returns the bit mask of the signals that this process ignores.
pub(super) fn ignored_signals() -> u64 {
    ignored(&read("/proc/self/status"))
}

/// Parses the hexadecimal mask of ignored signals from `/proc/PID/status`.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// Returns the paths of the listening admin sockets of all users.
pub(super) fn listening() -> BTreeSet<PathBuf> {
    read(TABLE).lines().filter_map(socket_of_node).collect()
}

/// Extracts an admin socket path from a line of the socket table, such as `0000000000000000: 00000002
/// 00000000 00010000 0001 01 31415 /run/user/7/macula/edge.sock`.
fn socket_of_node(line: &str) -> Option<PathBuf> {
    let path = Path::new(&line[line.find('/')?..]);
    let mut fields = line.split_whitespace();
    let directory = path.parent()?;
    let is_ours = directory.ends_with("macula") || directory.ends_with("macula/run");
    if fields.nth(3)? != LISTENING_FLAGS || !is_ours {
        return None;
    }
    // Version 0.1.0 binds `edge.PID.tmp` and then renames it.
    let named = match path.file_name()?.to_str()?.strip_suffix(".tmp") {
        Some(before) => path.with_file_name(format!("{}.sock", before.rsplit_once('.')?.0)),
        None => path.to_owned(),
    };
    named.extension().is_some_and(|extension| extension == "sock").then_some(named)
}

pub(super) fn user_name(id: u32) -> Option<String> {
    name_of(&read("/etc/passwd"), id).map(str::to_owned)
}

/// Looks up a user name in `/etc/passwd` lines such as `ada:x:1000:1000:Ada:/ada:/bin/sh`.
fn name_of(users: &str, id: u32) -> Option<&str> {
    users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(id)).then_some(name)
    })
}

/// Returns the OS version, load, memory and open files of the machine and of process `pid`.
pub(crate) fn facts(pid: u32) -> Value {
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
#[path = "linux_test.rs"]
mod tests;
