//! Calls between processes: routing, caching, errors and cancellation.

#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::io::{BufRead, Write};
use std::process::Stdio;

use macula_testkit::blocking::wait_until;

use crate::support::{NodeProcess, Outcome, Stream, User};

/// Three providers of `who`, which returns the node's name, and a separate caller node.
struct Services {
    user: User,
    nodes: BTreeMap<&'static str, (NodeProcess, Stream)>,
    _caller: NodeProcess,
}

const NAMES: [&str; 3] = ["a", "b", "c"];

impl Services {
    fn start() -> Self {
        let user = User::new();
        let caller = user.start("caller", &[]);
        let mut services = Self { user, nodes: BTreeMap::new(), _caller: caller };
        NAMES.into_iter().for_each(|name| services.add(name));
        services.wait_for_providers(3);
        services
    }

    fn add(&mut self, name: &'static str) {
        let seed = self.user.json(&["--node", "caller", "status"])["listen"][0].clone();
        let node = self.user.start(name, &["--join", seed.as_str().unwrap()]);
        self.user.wait_for(&["--node", name, "members"], "joined", |members| {
            members.as_array().unwrap().len() > 1
        });
        let script = self.user.script(&format!("{name}.sh"), &format!("#!/bin/sh\necho {name}\n"));
        let serve =
            ["--node", name, "serve", "who", "--exec", script.to_str().unwrap(), "--description", name];
        let serving = self.user.stream(&serve, "serving who");
        self.nodes.insert(name, (node, serving));
    }

    fn providers(&self) -> Vec<serde_json::Value> {
        self.user.json(&["--node", "caller", "providers", "who"]).as_array().unwrap().clone()
    }

    fn wait_for_providers(&self, count: usize) {
        wait_until("all providers are listed", || self.providers().len() == count);
    }

    fn call(&self, node: &str, args: &[&str]) -> String {
        let called = self.user.ctl(&[&["--node", node, "call", "who"], args].concat());
        assert_eq!(called.code(), 0, "{}", called.stderr());
        called.stdout().trim().to_owned()
    }

    /// Makes `calls` calls and counts the responses per provider.
    fn shares(&self, node: &str, strategy: &str, calls: usize) -> BTreeMap<String, usize> {
        let mut shares = BTreeMap::new();
        for _ in 0..calls {
            *shares.entry(self.call(node, &["--strategy", strategy])).or_default() += 1;
        }
        shares
    }
}

fn all(count: usize) -> BTreeMap<String, usize> {
    NAMES.map(|name| (name.to_owned(), count)).into()
}

#[test]
fn each_strategy_distributes_calls() {
    let services = Services::start();
    assert_eq!(services.shares("caller", "round-robin", 12), all(4));
    // The chance that a given provider gets none of 40 calls is 9 in 100 million.
    let random = services.shares("caller", "random", 40);
    assert_eq!(random.len(), 3, "{random:?}");
    // All providers are idle, so any of them is the least loaded.
    let idle = services.shares("caller", "least-loaded", 40);
    assert_eq!(idle.len(), 3, "{idle:?}");
    for own in ["local-first", "nearest"] {
        assert_eq!(services.shares("b", own, 5), [("b".to_owned(), 5)].into(), "{own}");
    }
    let away = services.shares("caller", "nearest", 6);
    assert_eq!(away.values().sum::<usize>(), 6, "{away:?}");
    for (name, (node, _)) in &services.nodes {
        assert_eq!(services.call("caller", &["--to", &node.id()]), *name);
        assert_eq!(
            services.call("caller", &["--to", &node.id()[..10]]),
            *name,
            "the id prefix shown in tables works"
        );
    }
    let listed = services.providers();
    let described: Vec<_> = listed.iter().map(|row| row["description"].as_str().unwrap()).collect();
    assert_eq!(BTreeMap::from_iter(described.into_iter().map(|name| (name.to_owned(), 4))), all(4));
}

#[test]
fn lost_provider_is_avoided_until_it_returns() {
    let mut services = Services::start();
    assert_eq!(services.shares("caller", "round-robin", 6), all(2));
    let (node, serving) = services.nodes.remove("b").unwrap();
    node.kill();
    drop(serving);
    let retried = || services.user.metric("caller", "macula_rpc_calls_retried_total", "");
    let before = retried();
    // The connection looks alive until it times out, so one call may be lost and must be reported.
    let mut lost = 0;
    for _ in 0..12 {
        let call = ["--node", "caller", "call", "who", "--strategy", "round-robin", "--timeout", "20s"];
        let called = services.user.ctl(&call);
        match called.code() {
            0 => assert_ne!(called.stdout().trim(), "b"),
            10 => {
                assert!(called.stderr().contains("may have run"), "{}", called.stderr());
                lost += 1;
            }
            other => panic!("{other}: {}", called.stderr()),
        }
    }
    assert!(lost <= 1, "{lost} calls were lost at a provider that had vanished");
    assert!(retried() - before <= 1.0, "the dead provider was retried repeatedly");
    let shares = services.shares("caller", "round-robin", 6);
    assert_eq!(shares, [("a".to_owned(), 3), ("c".to_owned(), 3)].into());

    services.add("b");
    wait_until("the provider is chosen again", || {
        services.shares("caller", "round-robin", 3).contains_key("b")
    });
    assert_eq!(services.shares("caller", "round-robin", 6), all(2));
}

/// Returns the arguments for a call to `x.hang`.
fn command<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [&["--node", "caller", "call", "x.hang"], args].concat()
}

/// Writes a script that counts its runs in a file and prints the count.
fn counting(user: &User) -> std::path::PathBuf {
    let runs = user.home().join("runs");
    let text = format!("#!/bin/sh\necho x >>{0}\nset -- $(wc -l <{0})\necho $1\n", runs.display());
    user.script("count.sh", &text)
}

fn printed(called: &Outcome) -> String {
    assert_eq!(called.code(), 0, "{}", called.stderr());
    called.stdout().trim().to_owned()
}

#[test]
fn responses_are_cached_if_the_provider_allows() {
    let user = User::new();
    let provider = user.start("provider", &[]);
    let _caller = user.start("caller", &["--join", &provider.addr()]);
    user.wait_for_members("caller", 2);
    let count = counting(&user);
    let serve =
        ["--node", "provider", "serve", "x.count", "--exec", count.to_str().unwrap(), "--cache", "10m"];
    let _serving = user.stream(&serve, "serving x.count");
    let call = |args: &[&str]| user.ctl(&[&["--node", "caller", "call", "x.count"], args].concat());
    assert_eq!(printed(&call(&[])), "1");
    assert_eq!(printed(&call(&[])), "1");
    assert_eq!(printed(&call(&["\"other\""])), "2");
    assert_eq!(printed(&call(&["--header", "as=admin"])), "3");
    assert_eq!(printed(&call(&["--fresh"])), "4");
    assert_eq!(printed(&call(&[])), "4");
    assert!(user.json(&["--node", "caller", "call", "x.count"])["age_ms"].is_u64());
    assert_eq!(user.metric("caller", "macula_rpc_cache_hits_total", ""), 3.0);
    assert_eq!(user.metric("caller", "macula_rpc_cache_entries", ""), 3.0);
    assert_eq!(user.json(&["--node", "provider", "registrations"])[0]["cache_ms"], 600_000);

    assert_eq!(user.ctl(&["--node", "caller", "config", "set", "rpc.cache_enabled", "false"]).code(), 0);
    assert_eq!(printed(&call(&[])), "5");
    assert_eq!(printed(&call(&[])), "6");
    assert_eq!(user.ctl(&["--node", "caller", "config", "set", "rpc.cache_enabled", "perhaps"]).code(), 2);
}

#[test]
fn call_failures_are_distinguished() {
    let user = User::new();
    let provider = user.start("provider", &[]);
    let caller = user.start("caller", &["--join", &provider.addr()]);
    user.wait_for_members("caller", 2);
    let pids = user.home().join("pids");
    let hang = user.script("hang.sh", &format!("#!/bin/sh\necho $$ >>{}\nexec sleep 1000\n", pids.display()));
    let serve =
        ["--node", "provider", "serve", "x.hang", "--exec", hang.to_str().unwrap(), "--concurrency", "1"];
    let serving = user.stream(&serve, "serving x.hang");
    let runs = || std::fs::read_to_string(&pids).unwrap_or_default().lines().count();

    // Killing the command cancels the call, which kills the program.
    let mut given_up = user.command(&command(&["--timeout", "10m"])).spawn().unwrap();
    wait_until("the program runs", || runs() == 1);
    let full = user.ctl(&command(&[]));
    assert_eq!(full.code(), 8, "{}", full.stderr());
    assert!(full.stderr().contains("it is at its limit of concurrent calls"), "{}", full.stderr());
    given_up.kill().unwrap();
    given_up.wait().unwrap();
    wait_until("the provider has capacity again", || {
        user.json(&["--node", "provider", "registrations"])[0]["in_flight"] == 0
    });

    let unknown = user.ctl(&["--node", "caller", "call", "x.nothing"]);
    assert_eq!(unknown.code(), 4, "{}", unknown.stderr());
    let elsewhere = user.ctl(&command(&["--to", &caller.id()]));
    assert_eq!(elsewhere.code(), 4, "{}", elsewhere.stderr());
    let nowhere = user.ctl(&command(&["--to", "not-an-id"]));
    assert_eq!(nowhere.code(), 2, "{}", nowhere.stderr());
    let late = user.ctl(&command(&["--timeout", "300ms"]));
    assert_eq!(late.code(), 5, "{}", late.stderr());
    assert!(late.stderr().contains("the handler may have run"), "{}", late.stderr());

    let ran = runs();
    let lost = user.command(&command(&["--timeout", "10m"])).spawn().unwrap();
    wait_until("the program runs", || runs() == ran + 1);
    provider.kill();
    drop(serving);
    let lost = lost.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&lost.stderr);
    assert_eq!(lost.status.code(), Some(10), "{text}");
    assert!(text.contains("was lost during the call") && text.contains("the handler may have run"), "{text}");
    let gone = user.ctl(&command(&["--timeout", "3s"]));
    assert!([4, 10].contains(&gone.code()), "{}", gone.stderr());
}

#[test]
fn results_are_streamed_on_request() {
    let user = User::new();
    let provider = user.start("provider", &[]);
    let _caller = user.start("caller", &["--join", &provider.addr()]);
    user.wait_for_members("caller", 2);
    let go = user.home().join("go");
    let pid = user.home().join("pid");
    let text = format!(
        "#!/bin/sh\necho $$ >{}\necho one\nwhile [ ! -e {} ]; do sleep 0.1; done\necho two\n",
        pid.display(),
        go.display()
    );
    let slow = user.script("slow.sh", &text);
    let serve = ["--node", "provider", "serve", "x.slow", "--stream", "--exec", slow.to_str().unwrap()];
    let _serving = user.stream(&serve, "serving x.slow");
    let call = ["--node", "caller", "call", "x.slow", "--timeout", "50s", "--stream", "-o", "ndjson"];
    let mut child = user.command(&call).spawn().unwrap();
    let mut lines = std::io::BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = || -> serde_json::Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let first = next();
    assert_eq!((first["event"].as_str(), first["payload"].as_str()), (Some("part"), Some("one")));
    // The first line arrived while the program was still waiting for this file.
    std::fs::write(&go, "").unwrap();
    let second = next();
    assert_eq!((second["event"].as_str(), second["payload"].as_str()), (Some("part"), Some("two")));
    assert_eq!(next()["event"], "result");
    assert_eq!(child.wait().unwrap().code(), Some(0));

    let whole = user.ctl(&["--node", "caller", "call", "x.slow", "--timeout", "50s"]);
    assert_eq!((whole.code(), whole.stdout().trim()), (0, "one\ntwo"), "{}", whole.stderr());
    // A caller that disconnects mid-stream terminates the program.
    std::fs::remove_file(&go).unwrap();
    let mut child = user.command(&call).spawn().unwrap();
    let mut lines = std::io::BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("one"));
    child.kill().unwrap();
    child.wait().unwrap();
    wait_until("the program is killed", || {
        let pid = std::fs::read_to_string(&pid).unwrap();
        !std::path::Path::new(&format!("/proc/{}/fd/0", pid.trim())).exists()
    });
}

#[test]
fn request_parts_are_answered_as_they_arrive() {
    let user = User::new();
    let provider = user.start("provider", &[]);
    let _caller = user.start("caller", &["--join", &provider.addr()]);
    user.wait_for_members("caller", 2);
    let text = "#!/bin/sh\nread -r first\nwhile read -r line; do echo \"$first $line\"; done\necho done\n";
    let answers = user.script("answers.sh", text);
    let serve = ["--node", "provider", "serve", "x.answers", "--stream", "--exec", answers.to_str().unwrap()];
    let _serving = user.stream(&serve, "serving x.answers");
    let call = ["--node", "caller", "call", "x.answers", "hello", "--parts", "--timeout", "50s"];
    let mut child = user.command(&call).stdin(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut lines = std::io::BufReader::new(child.stdout.take().unwrap()).lines();
    for name in ["anna", "bert", "cleo"] {
        writeln!(input, "{name}").unwrap();
        assert_eq!(lines.next().unwrap().unwrap(), format!("hello {name}"), "while the input is open");
    }
    drop(input);
    assert_eq!(lines.next().unwrap().unwrap(), "done");
    assert_eq!(child.wait().unwrap().code(), Some(0));
    // A call without request parts also works.
    let plain = user.ctl(&["--node", "caller", "call", "x.answers", "hello", "--timeout", "50s"]);
    assert_eq!((plain.code(), plain.stdout().trim()), (0, "done"), "{}", plain.stderr());
    // The program may exit before the caller's input ends.
    let first = user.script("first.sh", "#!/bin/sh\nexec head -n 1\n");
    let serve = ["--node", "provider", "serve", "x.first", "--stream", "--exec", first.to_str().unwrap()];
    let _serving = user.stream(&serve, "serving x.first");
    let call = ["--node", "caller", "call", "x.first", "hello", "--parts", "--timeout", "50s"];
    let mut child = user.command(&call).stdin(Stdio::piped()).spawn().unwrap();
    let open = child.stdin.take().unwrap();
    let answered = child.wait_with_output().unwrap();
    drop(open);
    assert_eq!((answered.status.code(), &*answered.stdout), (Some(0), &b"hello\n"[..]));
}

#[test]
fn many_long_lines_arrive_intact_and_in_order() {
    let user = User::new();
    let provider = user.start("provider", &[]);
    let _caller = user.start("caller", &["--join", &provider.addr()]);
    user.wait_for_members("caller", 2);
    let serve = ["--node", "provider", "serve", "x.echo", "--stream", "--exec", "cat"];
    let _serving = user.stream(&serve, "serving x.echo");
    let mut lines: String = (0..20_000).map(|number| format!("{number}\n")).collect();
    lines.push_str(&"x".repeat(1024 * 1024));
    lines.push_str("\n\nlast\n");
    let call = ["--node", "caller", "call", "x.echo", "hello", "--parts", "--timeout", "50s"];
    let called = user.ctl_with(&call, lines.as_bytes());
    assert_eq!(called.code(), 0, "{}", called.stderr());
    assert!(called.stdout() == format!("hello\n{lines}"), "{} bytes came back", called.stdout().len());

    let too_long = format!("one\n{}\nthree\n", "x".repeat(1024 * 1024 + 1));
    let called = user.ctl_with(&call, too_long.as_bytes());
    assert_eq!(called.code(), 2, "{}", called.stderr());
    assert!(called.stderr().contains("line 2 of stdin has more than 1048576 bytes"), "{}", called.stderr());
}
