//! README.md and the pages in `docs/`, run as they are written. docs/DEVELOPMENT.md says how their blocks are read.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Instant;

use crate::support::{PATIENCE, User};

const GUIDE: &str = "docs/guide";

/// Ports of the pages. A free one takes the place of each.
const PORTS: [&str; 4] = ["8080", "8081", "1883", "8883"];

/// Commands that go on until Ctrl-C. Each has a terminal of its own.
const GOES_ON: [&str; 11] = [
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

/// Programs of other projects. A page that uses one is not tested where it is not installed.
const OTHERS: [&str; 2] = ["mosquitto_pub", "mosquitto_rr"];

macro_rules! pages {
    ($($test:ident: $page:literal;)+) => {
        const PAGES: &[&str] = &[$($page),+];

        $(
            #[test]
            fn $test() {
                Terminals::follow(&read($page));
            }
        )+
    };
}

pages! {
    readme: "README.md";
    commands: "docs/COMMANDS.md";
    discovery: "docs/DISCOVERY.md";
    mesh: "docs/MESH.md";
    pubsub: "docs/PUBSUB.md";
    calls: "docs/CALLS.md";
    gateway: "docs/GATEWAY.md";
    links: "docs/LINKS.md";
    mqtt: "docs/MQTT.md";
    http: "docs/HTTP.md";
    policy: "docs/POLICY.md";
    console: "docs/CONSOLE.md";
    state: "docs/STATE.md";
    coordination: "docs/COORDINATION.md";
    monitoring: "docs/MONITORING.md";
    performance: "docs/PERFORMANCE.md";
    guide_getting_started: "docs/guide/1-getting-started.md";
    guide_concepts: "docs/guide/2-concepts.md";
    guide_deployment: "docs/guide/3-deployment.md";
    guide_operations: "docs/guide/4-operations.md";
}

#[test]
fn every_page_is_tested() {
    let doctests = read("macula/src/lib.rs");
    for page in pages_in("docs").chain(pages_in(GUIDE)).chain(["README.md".to_owned()]) {
        let text = read(&page);
        let has_commands = blocks(&text, "console").next().is_some();
        assert!(!has_commands || PAGES.contains(&page.as_str()), "{page} has commands: add it to `pages!`");
        let has_programs = text.contains("\n```rust");
        assert!(
            !has_programs || doctests.contains(&page),
            "{page} has programs: add it to macula/src/lib.rs"
        );
    }
}

#[test]
fn the_guide_leaves_only_installing_untested() {
    for page in pages_in(GUIDE) {
        for block in read(&page).split("\n```").skip(1).step_by(2) {
            let (kind, content) = block.split_once('\n').unwrap();
            let is_run = matches!(kind, "console" | "rust") || kind.starts_with("toml ");
            assert!(is_run || content.contains(" install "), "{page}: no test runs `{content}`");
        }
    }
}

#[test]
fn the_links_of_the_guide_lead_somewhere() {
    for page in pages_in(GUIDE) {
        for link in read(&page).split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let text = read(&format!("{GUIDE}/{file}"));
            let mut headings =
                text.lines().filter_map(|line| Some(line.strip_prefix('#')?.split_once(' ')?.1));
            let is_named = |heading: &str| heading.to_lowercase().replace(' ', "-") == anchor;
            assert!(anchor.is_empty() || headings.any(is_named), "{page}: {link} names no heading");
        }
    }
}

#[test]
fn an_ellipsis_stands_for_any_words() {
    let is_said = |shown, said| missing(&[shown], said).is_none();
    assert!(is_said("a… b  … alive", "x\n ab b 127.0.0.1:4000 alive"));
    assert!(is_said("taken by 1 node", "taken by  1 node"));
    assert!(!is_said("taken by 1 node", "taken by 1 node and 0 queue groups"));
    assert!(!is_said("… alive", "b dead"));
}

/// The text of a file of this repository.
fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The pages in a folder of this repository.
fn pages_in(folder: &'static str) -> impl Iterator<Item = String> {
    let files = fs::read_dir(root().join(folder)).unwrap();
    let files = files.map(move |file| format!("{folder}/{}", file.unwrap().file_name().to_str().unwrap()));
    files.filter(|file| file.ends_with(".md"))
}

/// What stands in a page's fenced blocks of one kind.
pub(crate) fn blocks<'p>(page: &'p str, kind: &'p str) -> impl Iterator<Item = &'p str> {
    let fenced = page.split("\n```").skip(1).step_by(2);
    fenced
        .filter_map(|block| block.split_once('\n'))
        .filter(move |block| block.0 == kind)
        .map(|block| block.1)
}

/// The files that a page shows, with their names.
fn files(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = page.split("\n```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix("toml ")?.split_once('\n'))
}

/// A command, and the lines that the page shows below it.
struct Step<'p> {
    command: &'p str,
    shown: Vec<&'p str>,
}

fn steps(block: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for line in block.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command, shown: Vec::new() });
        } else {
            steps.last_mut().expect("a block begins with a command").shown.push(line);
        }
    }
    steps
}

/// The first of [`OTHERS`] that a page uses, and this machine does not have.
fn missing_program(page: &str) -> Option<&'static str> {
    let typed: Vec<&str> = blocks(page, "console").flat_map(steps).map(|step| step.command).collect();
    let is_used = |program: &&str| typed.iter().any(|command| command.starts_with(*program));
    let is_missing = |program: &&str| Command::new(program).arg("--help").output().is_err();
    OTHERS.into_iter().filter(is_used).find(is_missing)
}

/// The first of the lines shown that was not said.
fn missing<'p>(shown: &[&'p str], said: &str) -> Option<&'p str> {
    let said: Vec<Vec<&str>> = said.lines().map(words).collect();
    shown.iter().copied().find(|line| !said.iter().any(|said| fits(&words(line), said)))
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn fits(shown: &[&str], said: &[&str]) -> bool {
    match shown {
        [] => said.is_empty(),
        [word, rest @ ..] if word.contains('…') => (0..=said.len()).any(|at| fits(rest, &said[at..])),
        [word, rest @ ..] => said.first() == Some(word) && fits(rest, &said[1..]),
    }
}

/// A reader who types a page's commands.
struct Terminals<'p> {
    /// Those in which a command goes on. They end before their user's home is deleted.
    open: Vec<Terminal<'p>>,
    /// Where the page's nodes listen, in the order in which they were started.
    nodes: Vec<String>,
    /// In the place of [`PORTS`].
    free: Vec<String>,
    user: User,
    /// Has the nodes' data directories. The user's home may be in memory, which fails `check --production`.
    disk: tempfile::TempDir,
}

struct Terminal<'p> {
    step: Step<'p>,
    process: Child,
    output: PathBuf,
}

impl Drop for Terminal<'_> {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl<'p> Terminals<'p> {
    /// Types all commands of a page, and looks whether it shows what they say.
    fn follow(page: &'p str) {
        if let Some(program) = missing_program(page) {
            eprintln!("skipped: {program} is not installed");
            return;
        }
        let held = PORTS.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let free = held.iter().map(|port| port.local_addr().unwrap().port().to_string()).collect();
        drop(held);
        let open = Vec::new();
        let nodes = Vec::new();
        let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut terminals = Self { open, nodes, free, user: User::new(), disk };
        symlink(terminals.disk.path(), terminals.user.home().join(".local")).unwrap();
        for (name, content) in files(page) {
            fs::write(terminals.user.home().join(name), terminals.with_free_ports(content)).unwrap();
        }
        for step in blocks(page, "console").flat_map(steps) {
            let typed = step.command.split(" # ").next().unwrap_or_default();
            let is_question = typed.contains(" authz ");
            if !is_question && typed.split_whitespace().any(|word| GOES_ON.contains(&word)) {
                terminals.begin(step);
            } else {
                terminals.finish(&step);
            }
        }
        for terminal in &terminals.open {
            let look = || (true, fs::read_to_string(&terminal.output).unwrap());
            terminals.until_shown(terminal.step.command, &terminal.step.shown, look);
        }
    }

    /// Runs a command to its end, and again until it says what the page shows: a mesh takes a moment to agree.
    fn finish(&self, step: &Step<'p>) {
        self.until_shown(step.command, &step.shown, || {
            let ended = self.user.shell(&self.typed(step.command)).output().unwrap();
            let said = [ended.stdout, ended.stderr].map(|said| String::from_utf8(said).unwrap()).concat();
            (ended.status.success(), said)
        });
    }

    /// Begins a command that goes on, and waits until it says how to end it, or what the page shows first.
    fn begin(&mut self, step: Step<'p>) {
        let output = self.user.log(&format!("terminal-{}", self.open.len()));
        let file = File::create(&output).unwrap();
        let mut command = self.user.shell(&format!("exec {}", self.typed(step.command)));
        let process = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        let terminal = Terminal { step, process, output };
        let first = terminal.step.shown.get(..1).unwrap_or_default();
        let mut said = String::new();
        self.until_shown(terminal.step.command, &[], || {
            said = fs::read_to_string(&terminal.output).unwrap();
            let is_first_shown = !first.is_empty() && missing(first, &said).is_none();
            (said.contains("Ctrl-C") || is_first_shown, said.clone())
        });
        let node = said.split_once(" listens on ").and_then(|(_, addr)| addr.split_once(';'));
        self.nodes.extend(node.map(|(addr, _)| addr.to_owned()));
        self.open.push(terminal);
    }

    /// Looks again until all is as it should be, and says what was said instead if that takes too long.
    fn until_shown(&self, command: &str, shown: &[&str], mut look: impl FnMut() -> (bool, String)) {
        let deadline = Instant::now() + PATIENCE / 2;
        self.user.until(command, || {
            let (is_well, said) = look();
            let missing = missing(shown, &said);
            let is_shown = is_well && missing.is_none();
            assert!(
                is_shown || Instant::now() < deadline,
                "`{command}` lacks {missing:?}, and said:\n{said}"
            );
            is_shown
        });
    }

    fn with_free_ports(&self, text: &str) -> String {
        // One free port may have the digits of another one's place in it.
        let mark = |at: usize| format!("\0{at}");
        let marked = PORTS.iter().enumerate();
        let marked = marked.fold(text.to_owned(), |text, (at, port)| text.replace(*port, &mark(at)));
        let free = self.free.iter().enumerate();
        free.fold(marked, |text, (at, free)| text.replace(&mark(at), free))
    }

    /// A command with the addresses of this page's nodes. A reader's nodes have the ports from 4000 on, and [`PORTS`].
    fn typed(&self, command: &str) -> String {
        let command = self.with_free_ports(command);
        let mut parts = command.split("127.0.0.1:400");
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |typed, part| {
            let (node, rest) = part.split_at(1);
            typed + &self.nodes[node.parse::<usize>().unwrap()] + rest
        })
    }
}
