//! The cost of a mesh that has no traffic.

#![cfg(target_os = "linux")]

use std::fs;
use std::time::{Duration, Instant};

use crate::support::{NodeProcess, User};

/// Well above the node's timers, and well below a task that polls at the timer's resolution of 1 ms.
const WAKEUPS_PER_SECOND_MAX: f64 = 150.0;

/// Returns how often the node's threads have blocked.
fn wakeups(node: &NodeProcess) -> f64 {
    let of_thread = |thread: fs::DirEntry| {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        Some(count.unwrap().trim().parse::<f64>().unwrap())
    };
    fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().flatten().filter_map(of_thread).sum()
}

#[test]
fn idle_members_of_an_open_mesh_rarely_wake_up() {
    let user = User::new();
    let a = user.start("a", &[]);
    let b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("a", 2);
    user.wait_for_members("b", 2);
    let began = Instant::now();
    let before = [&a, &b].map(wakeups);
    // tidy: allow(sleep): a rate is measured over an interval
    std::thread::sleep(Duration::from_secs(5));
    for (node, before) in [&a, &b].into_iter().zip(before) {
        let rate = (wakeups(node) - before) / began.elapsed().as_secs_f64();
        assert!(rate < WAKEUPS_PER_SECOND_MAX, "{} wakes up {rate:.0} times a second", node.name);
    }
}
