//! Runs the commands in README.md and `docs/`. docs/internals/development.md describes the block syntax.

#![cfg(target_os = "linux")]

mod machines;

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use macula_testkit::blocking::retry;
use macula_testkit::process::Process;
use macula_testkit::{TIMEOUT, reserve_port};

use crate::support::User;

const FOLDERS: [&str; 6] =
    ["docs", "docs/start", "docs/concepts", "docs/how-to", "docs/reference", "docs/internals"];

/// Ports used in the pages. Each is replaced with a reserved port.
const PORTS: [&str; 6] = ["8080", "8081", "1883", "1884", "1885", "8883"];

/// The remark of `sites` on the address and the two timing keys that these tests, unlike a reader, set in each node's environment.
const HARNESS_KEYS: &str = " + 3 own keys";

/// Words that mark a command as running until Ctrl-C. Such commands are started in the background.
const LONG_RUNNING: [&str; 11] = [
    "-N",
    "start",
    "dev",
    "subscribe",
    "serve",
    "observe",
    "campaign",
    "tail",
    "watch",
    "--watch",
    "--follow",
];

macro_rules! pages {
    ($($(#[$attribute:meta])? $test:ident: $page:literal;)+) => {
        /// Each page with the name of its test.
        const PAGES: &[(&str, &str)] = &[$(($page, stringify!($test))),+];

        $(
            #[test]
            $(#[$attribute])?
            fn $test() {
                Terminals::follow(&read($page));
            }
        )+
    };
}

pages! {
    #[ignore = "needs mosquitto"]
    readme_needs_mosquitto: "README.md";
    commands: "docs/reference/commands.md";
    discovery: "docs/reference/discovery.md";
    mesh: "docs/reference/mesh.md";
    pubsub: "docs/reference/pubsub.md";
    delivery: "docs/reference/delivery.md";
    backup: "docs/reference/backup.md";
    calls: "docs/reference/calls.md";
    gateway: "docs/reference/gateway.md";
    scopes: "docs/reference/scopes.md";
    links: "docs/reference/links.md";
    bridges: "docs/reference/bridges.md";
    #[ignore = "needs mosquitto"]
    mqtt_needs_mosquitto: "docs/reference/mqtt.md";
    #[ignore = "needs curl"]
    http_needs_curl: "docs/reference/http.md";
    #[ignore = "needs curl"]
    graphql_needs_curl: "docs/reference/graphql.md";
    policy: "docs/reference/policy.md";
    #[ignore = "needs curl"]
    console_needs_curl: "docs/reference/console.md";
    state: "docs/reference/state.md";
    coordination: "docs/reference/coordination.md";
    #[ignore = "needs curl"]
    history_needs_curl: "docs/reference/history.md";
    monitoring: "docs/reference/monitoring.md";
    performance: "docs/reference/performance.md";
    fleet: "docs/reference/remote-admin.md";
    #[ignore = "needs mosquitto"]
    provisioning_needs_mosquitto: "docs/reference/provisioning.md";
    rust_program: "docs/start/rust-program.md";
    #[ignore = "needs mosquitto"]
    migration_needs_mosquitto: "docs/start/replace-mosquitto.md";
    concepts: "docs/concepts/mesh.md";
    cluster: "docs/how-to/run-a-cluster.md";
    #[ignore = "needs curl"]
    troubleshooting_needs_curl: "docs/how-to/troubleshoot.md";
    hardening: "docs/how-to/secure-a-mesh.md";
    #[ignore = "needs mosquitto"]
    invitations_needs_mosquitto: "docs/how-to/invite-sites.md";
}

#[test]
fn every_page_is_tested() {
    let doctests = read("macula/src/lib.rs");
    for page in FOLDERS.into_iter().flat_map(pages_in).chain(["README.md".to_owned()]) {
        let text = read(&page);
        let has_commands = blocks(&text, "console").next().is_some();
        assert!(
            !has_commands || machines::is_tested(&page) || PAGES.iter().any(|(tested, _)| *tested == page),
            "{page} has commands: add it to `pages!`"
        );
        let has_programs = text.contains("\n```rust");
        assert!(
            !has_programs || doctests.contains(&page),
            "{page} has programs: add it to macula/src/lib.rs"
        );
    }
}

#[test]
fn test_names_state_the_programs_that_pages_need() {
    for (page, test) in PAGES {
        let text = read(page);
        for program in ["curl", "mosquitto", "openssl", "promtool"] {
            let is_used = blocks(&text, "console").flat_map(steps).any(|step| step.command.contains(program));
            assert_eq!(test.contains(&format!("needs_{program}")), is_used, "{test}: {page} and {program}");
        }
    }
}

#[test]
fn starts_and_concepts_leave_only_installation_untested() {
    for page in pages_in("docs/start").chain(pages_in("docs/concepts")) {
        for (kind, content) in fenced(&read(&page)).filter(|(kind, _)| *kind != "text") {
            let is_run = matches!(kind, "console" | "rust") || kind.starts_with("toml ");
            assert!(is_run || content.contains(" install "), "{page}: no test runs `{content}`");
        }
    }
}

#[test]
fn ellipsis_matches_any_words() {
    let is_printed = |shown, printed| missing(&[shown], printed).is_none();
    assert!(is_printed("a… b  … alive", "x\n ab b 127.0.0.1:4000 alive"));
    assert!(is_printed("taken by 1 node", "taken by  1 node"));
    assert!(!is_printed("taken by 1 node", "taken by 1 node and 0 queue groups"));
    assert!(!is_printed("… alive", "b dead"));
}

/// Reads a file of this repository.
fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// Lists the Markdown pages in a folder of this repository.
fn pages_in(folder: &'static str) -> impl Iterator<Item = String> {
    let files = fs::read_dir(root().join(folder)).unwrap();
    let files = files.map(move |file| format!("{folder}/{}", file.unwrap().file_name().to_str().unwrap()));
    files.filter(|file| file.ends_with(".md"))
}

/// Returns the kind and content of each fenced block.
fn fenced(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("\n```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'))
}

/// Returns the contents of a page's fenced blocks of one kind.
pub(crate) fn blocks<'p>(page: &'p str, kind: &'p str) -> impl Iterator<Item = &'p str> {
    fenced(page).filter(move |block| block.0 == kind).map(|block| block.1)
}

/// Returns the name and content of each file shown on a page.
fn files(page: &str) -> impl Iterator<Item = (&str, &str)> {
    fenced(page).filter_map(|(kind, content)| Some((kind.strip_prefix("toml ")?, content)))
}

/// A command and its expected output lines.
struct Step<'p> {
    /// The name in a prompt such as `van#`.
    machine: Option<&'p str>,
    command: &'p str,
    shown: Vec<&'p str>,
}

fn steps(block: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for line in block.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { machine: None, command, shown: Vec::new() });
        } else if let Some((machine, command)) = line.split_once("# ")
            && !machine.is_empty()
            && machine.chars().all(char::is_alphanumeric)
        {
            steps.push(Step { machine: Some(machine), command, shown: Vec::new() });
        } else {
            steps.last_mut().expect("a block begins with a command").shown.push(line);
        }
    }
    steps
}

/// Returns the first expected line that is missing from the output.
fn missing<'p>(shown: &[&'p str], printed: &str) -> Option<&'p str> {
    let printed: Vec<Vec<&str>> = printed.lines().map(words).collect();
    shown.iter().copied().find(|line| !printed.iter().any(|printed| fits(&words(line), printed)))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn fits(shown: &[&str], printed: &[&str]) -> bool {
    match shown {
        [] => printed.is_empty(),
        [word, rest @ ..] if word.contains('…') => (0..=printed.len()).any(|at| fits(rest, &printed[at..])),
        [word, rest @ ..] => printed.first() == Some(word) && fits(rest, &printed[1..]),
    }
}

/// Repeats a command until it prints the expected output, since a mesh needs time to converge.
fn until_printed(user: &User, typed: &str, step: &Step<'_>) {
    until_shown(step.command, &step.shown, || {
        let ended = user.shell(typed).output().unwrap();
        let printed =
            [ended.stdout, ended.stderr].map(|printed| String::from_utf8(printed).unwrap()).concat();
        (ended.status.success(), printed.replace(HARNESS_KEYS, ""))
    });
}

/// Repeats `look` until it succeeds with all expected lines, and panics with the last output on timeout.
fn until_shown(command: &str, shown: &[&str], mut look: impl FnMut() -> (bool, String)) {
    let outcome = retry(TIMEOUT / 2, || {
        let (succeeded, printed) = look();
        match missing(shown, &printed) {
            None if succeeded => Ok(()),
            missing => Err(format!("`{command}` lacks {missing:?}, and printed:\n{printed}")),
        }
    });
    outcome.unwrap_or_else(|failure| panic!("{failure}"));
}

/// A session that runs the commands of one page.
struct Terminals<'p> {
    /// Background commands. Declared first, so that they are killed before the home directory is deleted.
    open: Vec<Terminal<'p>>,
    /// Listen addresses of the page's nodes, in start order.
    nodes: Vec<String>,
    /// Replacements for [`PORTS`].
    free: Vec<String>,
    user: User,
    /// On-disk location for data directories. The home may be on tmpfs, which fails `check --production`.
    disk: tempfile::TempDir,
}

struct Terminal<'p> {
    step: Step<'p>,
    _process: Process,
    output: PathBuf,
}

impl<'p> Terminals<'p> {
    /// Runs all commands of a page and checks their output.
    fn follow(page: &'p str) {
        let free = PORTS.iter().map(|_| reserve_port().to_string()).collect();
        let open = Vec::new();
        let nodes = Vec::new();
        let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut terminals = Self { open, nodes, free, user: User::with_relaxed_timing(), disk };
        symlink(terminals.disk.path(), terminals.user.home().join(".local")).unwrap();
        for (name, content) in files(page) {
            fs::write(terminals.user.home().join(name), terminals.with_free_ports(content)).unwrap();
        }
        for step in blocks(page, "console").flat_map(steps) {
            let typed = step.command.split(" # ").next().unwrap_or_default();
            let is_question = typed.contains(" authz ");
            if !is_question && typed.split_whitespace().any(|word| LONG_RUNNING.contains(&word)) {
                terminals.begin(step);
            } else {
                until_printed(&terminals.user, &terminals.typed(step.command), &step);
            }
        }
        for terminal in &terminals.open {
            let look = || (true, fs::read_to_string(&terminal.output).unwrap());
            until_shown(terminal.step.command, &terminal.step.shown, look);
        }
    }

    /// Starts a background command, and waits until it mentions Ctrl-C or prints its first expected line.
    fn begin(&mut self, step: Step<'p>) {
        let output = self.user.log(&format!("terminal-{}", self.open.len()));
        let file = File::create(&output).unwrap();
        let mut command = self.user.shell(&format!("exec {}", self.typed(step.command)));
        let process = Process::spawn(command.stdout(file.try_clone().unwrap()).stderr(file)).unwrap();
        let terminal = Terminal { step, _process: process, output };
        let first = terminal.step.shown.get(..1).unwrap_or_default();
        let mut printed = String::new();
        until_shown(terminal.step.command, &[], || {
            printed = fs::read_to_string(&terminal.output).unwrap();
            let is_first_shown = !first.is_empty() && missing(first, &printed).is_none();
            (printed.contains("Ctrl-C") || is_first_shown, printed.clone())
        });
        let node = printed.split_once(" listens on ").and_then(|(_, addr)| addr.split_once(';'));
        self.nodes.extend(node.map(|(addr, _)| addr.to_owned()));
        self.open.push(terminal);
    }

    fn with_free_ports(&self, text: &str) -> String {
        // Substitute in two passes, since a replacement port may contain the digits of another documented
        // port.
        let mark = |at: usize| format!("\0{at}");
        let marked = PORTS.iter().enumerate();
        let marked = marked.fold(text.to_owned(), |text, (at, port)| text.replace(*port, &mark(at)));
        let free = self.free.iter().enumerate();
        free.fold(marked, |text, (at, free)| text.replace(&mark(at), free))
    }

    /// Replaces the documented node ports (4000 and up) and [`PORTS`] in a command with the actual ones.
    fn typed(&self, command: &str) -> String {
        let command = self.with_free_ports(command).replace("0.0.0.0:400", "127.0.0.1:400");
        let mut parts = command.split("127.0.0.1:400");
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |typed, part| {
            let (node, rest) = part.split_at(1);
            typed + &self.nodes[node.parse::<usize>().unwrap()] + rest
        })
    }
}
