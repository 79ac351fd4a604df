//! `serve` with programs that hang, produce too much output or leave child processes.

#![cfg(target_os = "linux")]

use std::time::{Duration, Instant};

use macula_testkit::blocking::wait_until;

use crate::support;
use crate::support::{Outcome, User};

/// Makes a call and returns its outcome and duration.
fn call(user: &User, procedure: &str, timeout: &str) -> (Outcome, Duration) {
    let started = Instant::now();
    (user.ctl(&["call", procedure, "--timeout", timeout]), started.elapsed())
}

/// Returns whether a process is running. Zombies do not count.
fn runs(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(") ").next().is_some_and(|fields| !fields.is_empty() && !fields.starts_with('Z'))
}

/// Writes a script that starts `sleep`, records its process id and waits for it.
fn sleeper(user: &User) -> (std::path::PathBuf, impl Fn() -> Vec<String>) {
    let pids = user.home().join("pids");
    let text = format!("#!/bin/sh\nsleep 1000 &\necho $! >>{}\nwait\n", pids.display());
    let started = move || {
        let text = std::fs::read_to_string(&pids).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    (user.script("sleeper.sh", &text), started)
}

#[test]
fn timed_out_call_leaves_no_processes() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let (script, started) = sleeper(&user);
    let _serving = user.stream(&["serve", "x.sleep", "--exec", script.to_str().unwrap()], "serving x.sleep");
    for calls in 1..=2 {
        // The timeout leaves enough time for the program to start.
        let (called, _) = call(&user, "x.sleep", "3s");
        assert_eq!(called.code(), 5, "{}", called.stderr());
        assert_eq!(started().len(), calls, "the program ran");
        wait_until("the sleep is killed", || !started().iter().any(|pid| runs(pid)));
    }
}

#[test]
fn stopping_serve_kills_its_programs() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let (script, started) = sleeper(&user);
    let serve = ["serve", "x.sleep", "--exec", script.to_str().unwrap()];
    let serving = user.stream(&serve, "serving x.sleep");
    let mut calling = user.command(&["call", "x.sleep", "--timeout", "30s"]).spawn().unwrap();
    wait_until("the program runs", || started().len() == 1);
    serving.signal("TERM");
    assert_eq!(serving.wait(), Some(0));
    wait_until("the sleep is killed", || !runs(&started()[0]));
    assert_eq!(calling.wait().unwrap().code(), Some(10), "the call fails immediately");
}

#[test]
fn killed_provider_is_reported_as_unreachable() {
    let user = User::new();
    let a = user.start("a", &[]);
    let _b = user.start("b", &["--join", &a.addr()]);
    user.wait_for_members("b", 2);
    let (script, started) = sleeper(&user);
    let serve = ["--node", "a", "serve", "x.sleep", "--exec", script.to_str().unwrap()];
    for (calls, caller) in ["a", "b"].into_iter().enumerate() {
        let serving = user.stream(&serve, "serving x.sleep");
        let call = ["--node", caller, "call", "x.sleep", "--timeout", "50s"];
        let calling = user.command(&call).spawn().unwrap();
        wait_until("the program runs", || started().len() == calls + 1);
        serving.signal("KILL");
        let called = calling.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&called.stderr);
        assert_eq!(called.status.code(), Some(10), "{caller}: {printed}");
        assert!(printed.contains("the handler may have run"), "{caller}: {printed}");
        user.wait_for(&["--node", "a", "registrations"], "withdrawn", |rows| rows == &serde_json::json!([]));
    }
    // Clean up the processes that the killed `serve` left behind.
    for pid in started() {
        support::send_signal("KILL", pid.parse().unwrap());
    }
}

#[test]
fn program_is_found_in_path() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let _serving = user.stream(&["serve", "x.cat", "--exec", "cat"], "serving x.cat");
    assert_eq!(user.ctl(&["call", "x.cat", "42"]).stdout().trim(), "42");
}

#[test]
fn leftover_processes_are_killed() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let pid = user.home().join("pid");
    let text = format!("#!/bin/sh\nsleep 1000 >/dev/null 2>&1 &\necho $! >{}\necho done\n", pid.display());
    let script = user.script("leaves.sh", &text);
    let _serving =
        user.stream(&["serve", "x.leaves", "--exec", script.to_str().unwrap()], "serving x.leaves");
    let (called, _) = call(&user, "x.leaves", "30s");
    assert_eq!((called.code(), called.stdout().trim()), (0, "done"), "{}", called.stderr());
    let pid = std::fs::read_to_string(pid).unwrap();
    wait_until("the sleep is killed", || !runs(pid.trim()));
}

#[test]
fn oversized_output_fails_immediately() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let flood = user.script("flood.sh", "#!/bin/sh\nhead -c 100000000 /dev/zero\nsleep 1000\n");
    let _serving = user.stream(&["serve", "x.flood", "--exec", flood.to_str().unwrap()], "serving x.flood");
    let (called, took) = call(&user, "x.flood", "50s");
    assert_eq!(called.code(), 7, "{}", called.stderr());
    assert!(called.stderr().contains("the result has more than 1048576 bytes"), "{}", called.stderr());
    assert!(took < Duration::from_secs(25), "{took:?}");
}

#[test]
fn result_may_be_one_mebibyte_plus_a_newline() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let text = "#!/bin/sh\nread -r bytes\nhead -c $bytes /dev/zero | tr '\\0' y\necho\n";
    let long = user.script("long.sh", text);
    let serve = ["serve", "x.long", "--stream", "--exec", long.to_str().unwrap()];
    let _serving = user.stream(&serve, "serving x.long");
    for (way, what) in [(&[][..], "the result"), (&["--stream"], "line 1 of the result")] {
        let call = |bytes| user.ctl(&[&["call", "x.long", bytes, "--timeout", "50s"], way].concat());
        let called = call("1048576");
        assert_eq!((called.code(), called.stdout().len()), (0, 1_048_577), "{}", called.stderr());
        let called = call("1048577");
        assert_eq!(called.code(), 7, "{}", called.stderr());
        let expected = format!("{what} has more than 1048576 bytes");
        assert!(called.stderr().contains(&expected), "{}", called.stderr());
    }
}

#[test]
fn stderr_flood_does_not_block_the_result() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let chatty = user.script("chatty.sh", "#!/bin/sh\nhead -c 20000000 /dev/zero >&2\necho 42\n");
    let _serving =
        user.stream(&["serve", "x.chatty", "--exec", chatty.to_str().unwrap()], "serving x.chatty");
    let (called, _) = call(&user, "x.chatty", "50s");
    assert_eq!((called.code(), called.stdout().trim()), (0, "42"), "{}", called.stderr());
}

#[test]
fn call_racing_the_registration_succeeds() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let script = user.script("early.sh", "#!/bin/sh\necho done\n");
    for n in 0..20 {
        let procedure = format!("x.early{n}");
        let serve = ["serve", procedure.as_str(), "--exec", script.to_str().unwrap()];
        let mut serving = user.command(&serve).spawn().unwrap();
        // Retry without a pause, so that the call races the registration.
        let called = loop {
            let (called, _) = call(&user, &procedure, "3s");
            if called.code() != 4 {
                break called;
            }
        };
        assert_eq!(called.code(), 0, "{}", called.stderr());
        serving.kill().unwrap();
        serving.wait().unwrap();
    }
}

#[test]
fn timeouts_share_one_exit_code() {
    let user = User::new();
    let _node = user.start("node", &[]);
    let slow = user.script("slow.sh", "#!/bin/sh\nsleep 1000\n");
    let serve = ["serve", "x.slow", "--exec", slow.to_str().unwrap(), "--concurrency", "64"];
    let _serving = user.stream(&serve, "serving x.slow");
    let calls: Vec<_> = (0..16)
        .map(|n| user.command(&["call", "x.slow", "--timeout", &format!("{}ms", 200 + n)]).spawn().unwrap())
        .collect();
    for called in calls {
        let called = called.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&called.stderr);
        assert_eq!(called.status.code(), Some(5), "{printed}");
        assert!(printed.contains("no result within"), "{printed}");
    }
}

#[test]
fn streams_report_that_their_node_stopped() {
    let user = User::new();
    let node = user.start("node", &[]);
    let echo = user.script("echo.sh", "#!/bin/sh\ncat\n");
    let serve = ["serve", "x.echo", "--exec", echo.to_str().unwrap()];
    let streams = || [user.stream(&serve, "serving"), user.stream(&["subscribe", "a.b"], "subscribed")];
    let both = streams();
    assert_eq!(user.ctl(&["stop"]).code(), 0);
    for stream in both {
        let (code, printed) = stream.end();
        assert!(printed.contains("the node has stopped"), "{printed}");
        assert_eq!(code, Some(3), "{printed}");
    }
    assert_eq!(node.wait(), Some(0));

    let node = user.start("node", &[]);
    let both = streams();
    node.kill();
    for stream in both {
        let (code, printed) = stream.end();
        assert!(printed.contains("the node has stopped"), "{printed}");
        assert_eq!(code, Some(3), "{printed}");
    }

    let _node = user.start("node", &[]);
    for stream in streams() {
        stream.signal("TERM");
        assert_eq!(stream.wait(), Some(0));
    }
}
