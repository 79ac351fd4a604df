//! Checks, in a child process, that a member's memory at startup does not grow with its logs.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Command as Process;
use std::time::Duration;

use macula_consensus::{
    Answer, Command, Group, GroupId, GroupStatus, Nonce, RedbStore, Request, StoreMetrics, StoreOptions,
    Timing, VoterId, WriterSequence,
};
use macula_proto::{NodeId, UnixMillis};
use macula_transport::Transport as _;
use macula_transport::memory::MemoryNetwork;

/// Environment variable that passes the store's path to the child process, which runs the same test but only
/// starts the member.
const STORE: &str = "MEMORY_RESTART_STORE";

/// Number of 64-byte entries per append.
const ENTRIES: usize = 1_000;

/// Maximum additional memory for restarting with 6.4 MB of entries instead of 64 kB, in bytes.
const MORE_BYTES_MAX: u64 = 12 << 20;

async fn member(path: &Path) -> Group<RedbStore> {
    let transport = MemoryNetwork::new(1).node(1);
    let me = VoterId { node: transport.local().id, storage: 1 };
    let store = RedbStore::open(path, StoreOptions::default(), StoreMetrics::default()).expect("a store");
    Group::open(GroupId(1), me, transport, store.into(), Timing::LAN).await.expect("a member")
}

async fn leads(group: &Group<RedbStore>) {
    let leads = group.wait_until(Duration::from_secs(20), GroupStatus::is_leader).await;
    assert!(leads.is_some(), "the sole voter should become the leader");
}

async fn append(path: &Path, appends: u64) {
    let group = member(path).await;
    group.found([group.me()].into()).await.expect("founding should succeed");
    leads(&group).await;
    let ask = async |request| {
        let command = Command::Asked { by: NodeId::from_bytes([1; 32]), stamp: UnixMillis(0), request };
        group.propose(&command).await.expect("the proposal should commit")
    };
    let log = || "orders".parse().expect("a name");
    let opened = ask(Request::OpenWriter { log: log(), nonce: Nonce(1) }).await;
    let Answer::WriterOpened { writer, .. } = opened else { panic!("{opened:?}") };
    for sequence in (1..=appends).map(WriterSequence) {
        let entries = vec![vec![7; 64].into(); ENTRIES];
        let appended = ask(Request::Append { log: log(), writer, sequence, entries }).await;
        assert!(matches!(appended, Answer::Appended { .. }), "{appended:?}");
    }
    group.stop().await;
}

/// Returns the peak memory of a member that restarts and becomes the leader again.
fn peak_of_restart(appends: u64) -> u64 {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("groups.redb");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(append(&path, appends));
    let myself = std::env::current_exe().expect("path of the test binary");
    let mut measured = Process::new(myself);
    measured.args(["--exact", "restart_memory_does_not_grow_with_the_log", "--nocapture"]).env(STORE, &path);
    let output = measured.output().expect("the child process should run");
    let said = String::from_utf8_lossy(&output.stdout);
    let peak = said.lines().find_map(|line| line.strip_prefix("peak ")?.parse().ok());
    peak.unwrap_or_else(|| panic!("{said}{}", String::from_utf8_lossy(&output.stderr)))
}

/// Starts the member and prints the peak memory use.
fn start(path: &Path) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let group = member(path).await;
        leads(&group).await;
        group.stop().await;
    });
    let status = std::fs::read_to_string("/proc/self/status").expect("procfs should be mounted");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    let peak: u64 = peak.and_then(|peak| peak.trim().parse().ok()).expect("a number of kB");
    println!("\npeak {}", peak * 1024);
}

#[test]
fn restart_memory_does_not_grow_with_the_log() {
    if let Some(path) = std::env::var_os(STORE) {
        return start(Path::new(&path));
    }
    let short = peak_of_restart(1);
    let long = peak_of_restart(100);
    println!("{short} bytes for a short log, {long} for a long one");
    assert!(long <= short + MORE_BYTES_MAX, "{short} bytes for a short log, {long} for a long one");
}
