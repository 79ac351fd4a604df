//! Rules that check file names and individual lines.

use super::Finding;

/// Uninformative words that may not appear in file or module names.
const GENERIC_NAMES: [&str; 6] = ["utils", "util", "common", "helpers", "helper", "manager"];

/// Markers of unfinished work. They are split because this file is checked too.
const NOTES: [&str; 2] = [concat!("FIX", "ME"), concat!("XX", "X")];

/// Prefixes of machine-specific absolute paths.
const LOCAL_PATHS: [&str; 5] = [
    concat!("/ho", "me/"),
    concat!("/ro", "ot/"),
    concat!("/Us", "ers/"),
    concat!("/t", "mp/"),
    concat!("/wo", "rk/"),
];

/// Parts of the paths that may spawn unboxed futures: test support, and code that spawns for each message or call.
const UNBOXED_TASKS: [&str; 4] = ["/conformance", "/mock.rs", "macula-pubsub/src/send/", "macula-rpc/src/"];

/// Parts of the paths whose code writes no file of a running node.
const WITHOUT_DATA_DIRECTORY: [&str; 5] =
    ["macula-ctl/", "macula-testkit/", "macula-simulated-os/", "/testing", "/tests.rs"];

/// The name of a violated rule and the suggested fix.
type Violation = (&'static str, String);

pub(super) fn check(path: &str, text: &str) -> Vec<Finding> {
    let lines: Vec<&str> = text.lines().collect();
    let mut findings = Vec::new();
    let is_rust = path.ends_with(".rs");
    if is_rust {
        findings.extend(whole_file(path, &lines).map(|(rule, advice)| Finding::new(path, 1, rule, advice)));
    }
    let tests = first_test_line(path, &lines);
    let is_paused = runs_under_paused_time(&lines);
    for (at, line) in lines.iter().enumerate() {
        let mut broken: Vec<Violation> = local_path(line).into_iter().collect();
        if is_rust {
            let code = code(line);
            let of_kind = if at < tests {
                decoding(&code).or_else(|| spawn(path, &code)).or_else(|| in_place(path, &code))
            } else {
                sleep(&code, is_paused)
            };
            let rules = [note(line), module(&code), ignored(line, &code), unbounded(&code), of_kind];
            broken.extend(rules.into_iter().flatten());
        }
        broken.retain(|(rule, _)| !is_waived(&lines, at, rule));
        findings.extend(broken.into_iter().map(|(rule, advice)| Finding::new(path, at + 1, rule, advice)));
    }
    findings
}

fn whole_file(path: &str, lines: &[&str]) -> impl Iterator<Item = Violation> {
    let has_docs = is_test_file(path) || lines.first().is_some_and(|line| line.starts_with("//!"));
    let docs = (!has_docs)
        .then(|| ("docs", "start the file with a `//!` comment that describes the module".to_owned()));
    let name = path.trim_end_matches(".rs").split('/').find_map(generic_name);
    let style = (path.contains("/src/") && path.ends_with("/mod.rs"))
        .then(|| ("names", "put the module in `NAME.rs`, beside the directory of its submodules".to_owned()));
    docs.into_iter().chain(name).chain(style)
}

fn generic_name(name: &str) -> Option<Violation> {
    let is_empty = name.split(['_', '-']).any(|part| GENERIC_NAMES.contains(&part));
    is_empty.then(|| ("names", format!("`{name}` is too generic: name the module after its responsibility")))
}

fn module(code: &str) -> Option<Violation> {
    let mut words = code.split(|c: char| !is_word(c));
    words.find(|word| *word == "mod").and_then(|_| generic_name(words.next()?))
}

fn local_path(line: &str) -> Option<Violation> {
    // Ignore matches inside a longer path or URL.
    let begins = |local_path: &&str| {
        line.match_indices(*local_path).any(|(at, _)| {
            let before = line[..at].chars().next_back();
            before.is_none_or(|c| !c.is_alphanumeric() && !"_-./*})$~<".contains(c))
        })
    };
    let local_path = LOCAL_PATHS.into_iter().find(begins)?;
    let advice = "is machine-specific: use a relative path, a variable or a temporary directory";
    Some(("path", format!("`{local_path}` {advice}")))
}

fn note(line: &str) -> Option<Violation> {
    let word = line.split(|c| !is_word(c)).find(|word| NOTES.contains(word))?;
    Some(("unfinished", format!("{word}: fix it, or explain in a normal comment what is missing and why")))
}

fn ignored(line: &str, code: &str) -> Option<Violation> {
    let advice = "only a test that needs another program may be ignored: fix the test or remove it";
    (code.contains("#[ignore") && !line.contains("#[ignore = \"needs "))
        .then(|| ("ignored", advice.to_owned()))
}

fn unbounded(code: &str) -> Option<Violation> {
    let tokio = ["unbounded_channel", "UnboundedSender", "UnboundedReceiver", "::unbounded("];
    // The standard library's `channel` is unbounded. Tokio's function of the same name takes a capacity.
    let std = code
        .split_once("mpsc::channel")
        .is_some_and(|(_, rest)| rest.starts_with("()") || (rest.starts_with("::<") && rest.contains(">()")));
    let advice =
        "an unbounded queue can exhaust memory: give it a capacity and document what happens when it is full";
    (std || tokio.iter().any(|name| code.contains(name))).then(|| ("unbounded", advice.to_owned()))
}

/// Flags sleeps in tests. Async sleeps are allowed under paused time, where they are deterministic.
fn sleep(code: &str, is_paused: bool) -> Option<Violation> {
    let sleeps = code.match_indices("sleep(").any(|(at, _)| {
        let before = &code[..at];
        !before.ends_with(is_word) && !before.ends_with("fn ")
    });
    let advice = "wait for the event itself, or run the test under paused time (`start_paused = true`)";
    (sleeps && (!is_paused || code.contains("thread::sleep("))).then(|| ("sleep", advice.to_owned()))
}

/// Flags direct use of prost's `decode`, which enforces no limits. Tests are exempt.
fn decoding(code: &str) -> Option<Violation> {
    let (path, _) = code.split_once("::decode(")?;
    let path = path.rsplit(|c| !is_word(c) && c != ':').next()?;
    let advice = "prost's decoder enforces no limits: use `macula_proto::decode::<wire::…>`";
    path.contains("wire::").then(|| ("decode", advice.to_owned()))
}

/// Flags `tokio::spawn` of a future that is not boxed, in the product's crates.
fn spawn(path: &str, code: &str) -> Option<Violation> {
    let (_, future) = code.split_once("tokio::spawn(")?;
    let is_exempt = UNBOXED_TASKS.iter().any(|part| path.contains(part));
    let is_product = path.starts_with("macula") && path.contains("/src/") && !is_exempt;
    let advice =
        "each type of future compiles tokio's task code again: wrap it in `macula_proto::erase::boxed`";
    (is_product && !future.is_empty() && !future.starts_with("boxed(")).then(|| ("spawn", advice.to_owned()))
}

/// Flags calls that rewrite a file in place, in the crates that use the data directory.
fn in_place(path: &str, code: &str) -> Option<Violation> {
    let is_exempt = WITHOUT_DATA_DIRECTORY.iter().any(|part| path.contains(part));
    let is_product = path.starts_with("macula") && path.contains("/src/") && !is_exempt;
    let rewrites = ["fs::write(", "fs::copy(", "File::create("].iter().any(|call| code.contains(call));
    let advice = "a backup in progress would fail: use `macula_files::replace_own` or `replace_unsynced`";
    (is_product && rewrites).then(|| ("in-place", advice.to_owned()))
}

pub(super) fn is_test_file(path: &str) -> bool {
    path.ends_with("_test.rs") || path.split('/').any(|folder| matches!(folder, "tests" | "benches"))
}

/// Returns the index of the first line of test code, assuming that the test module comes last.
fn first_test_line(path: &str, lines: &[&str]) -> usize {
    if is_test_file(path) {
        return 0;
    }
    let is_module = |line: &&str| code(line).split_whitespace().any(|word| word == "mod");
    let begins = |at: &usize| {
        let is_for_tests = ["#[cfg(test)]", "#[cfg(all(test"].iter().any(|cfg| lines[*at].starts_with(cfg));
        is_for_tests && lines[at + 1..].iter().take(2).any(is_module)
    };
    (0..lines.len()).find(begins).unwrap_or(lines.len())
}

fn runs_under_paused_time(lines: &[&str]) -> bool {
    let is_paused = |line: &&str| line.contains("start_paused");
    let mut tests = lines.iter().filter(|line| line.contains("#[tokio::test"));
    lines.iter().any(is_paused) && tests.all(is_paused)
}

/// Strips string literals and the trailing comment from a line.
fn code(line: &str) -> String {
    let mut code = String::new();
    let mut in_string = false;
    let mut escaped = false;
    let mut last = ' ';
    for c in line.replace("'\"'", "").chars() {
        match c {
            _ if escaped => escaped = false,
            '\\' if in_string => escaped = true,
            '"' => in_string = !in_string,
            '/' if last == '/' && !in_string => break,
            _ if in_string => {}
            _ => code.push(c),
        }
        last = c;
    }
    code
}

fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with("//") || line.starts_with('#') || line.starts_with("<!--")
}

/// Returns whether the line at index `at`, or a comment above it, waives `rule`.
pub(super) fn is_waived(lines: &[&str], at: usize, rule: &str) -> bool {
    let above = at.checked_sub(1).map_or("", |above| lines[above]);
    allows(lines[at], rule) || is_comment(above) && allows(above, rule)
}

/// Returns whether `line` waives `rule` and gives a reason.
fn allows(line: &str, rule: &str) -> bool {
    let marker = format!("tidy: allow({rule}):");
    line.split_once(&marker).is_some_and(|(_, reason)| !reason.trim().is_empty())
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(path: &str, text: &str) -> Vec<(usize, &'static str)> {
        check(path, text).iter().map(|finding| (finding.line, finding.rule)).collect()
    }

    #[test]
    fn product_code_spawns_only_boxed_futures() {
        assert_eq!(rules("macula/src/x.rs", "//! x\ntokio::spawn(run());"), [(2, "spawn")]);
        assert_eq!(rules("macula/src/x.rs", "//! x\ntokio::spawn(boxed(run()));"), []);
        for exempt in ["macula/examples/x.rs", "macula/src/x_test.rs", "xtask/bench/src/x.rs"] {
            assert_eq!(rules(exempt, "//! x\ntokio::spawn(run());"), [], "{exempt}");
        }
    }

    #[test]
    fn lines_that_break_a_rule_are_found() {
        for (line, rule) in [
            (concat!("let a = 1; // FIX", "ME: no"), "unfinished"),
            ("#[ignore = \"slow\"]", "ignored"),
            ("mpsc::unbounded_channel()", "unbounded"),
            ("flume::unbounded()", "unbounded"),
            ("std::sync::mpsc::channel::<u8>()", "unbounded"),
            ("let body = wire::AliveBody::decode(bytes)?;", "decode"),
            ("pub(crate) mod my_helpers {", "names"),
            (concat!("let dir = \"/t", "mp/x\";"), "path"),
        ] {
            assert_eq!(rules("a/src/x.rs", &format!("//! x\n{line}")), [(2, rule)], "{line}");
        }
        for fine in [
            concat!("let FIX", "MES = 1;"),
            "mpsc::channel::<u8>(8); oneshot::channel()",
            "let s = \"a \\\" flume::unbounded()\"; // flume::unbounded()",
            "decode::<wire::AliveBody>(bytes)?; wire::AliveBody::default();",
            "sleep(d)",
            "#[ignore = \"needs curl\"]",
            concat!("https://host/ho", "me/x target/t", "mp/x"),
        ] {
            assert_eq!(rules("a/src/x.rs", &format!("//! x\n{fine}")), [], "{fine}");
        }
    }

    #[test]
    fn tests_do_not_sleep_unless_time_is_paused() {
        assert_eq!(rules("a/tests/x.rs", "fn sleep();\ntokio::time::sleep(d).await;"), [(2, "sleep")]);
        let inline = "//! x\nfn f() { sleep(d) }\n#[cfg(test)]\nmod tests {\n    fn f() { sleep(d) }\n}";
        assert_eq!(rules("a/src/x.rs", inline), [(5, "sleep")]);
        let paused = "#[tokio::test(start_paused = true)]\nasync fn f() { tokio::time::sleep(d).await; }";
        assert_eq!(rules("a/tests/x.rs", paused), []);
        let mixed = format!("{paused}\n#[tokio::test]\nasync fn g() {{}}");
        assert_eq!(rules("a/tests/x.rs", &mixed), [(2, "sleep")]);
        assert_eq!(rules("a/tests/x.rs", &format!("{paused}\nthread::sleep(d)")), [(3, "sleep")]);
    }

    #[test]
    fn files_need_docs_and_specific_names() {
        assert_eq!(rules("a/src/probe.rs", "// Probing."), [(1, "docs")]);
        assert_eq!(rules("a/src/probe_test.rs", "use super::*;"), []);
        assert_eq!(rules("a/src/connection_manager.rs", "//! x"), [(1, "names")]);
    }

    #[test]
    fn waiver_requires_a_reason() {
        let found = |text: &str| rules("a/tests/x.rs", text).len();
        assert_eq!(found("sleep(d); // tidy: allow(sleep): the kernel gives no event for this"), 0);
        assert_eq!(found("// tidy: allow(sleep): no event\nsleep(d);\nsleep(d);"), 1);
        assert_eq!(found("sleep(d); // tidy: allow(sleep):"), 1);
        assert_eq!(found("sleep(d); // tidy: allow(unbounded): no"), 1);
    }
}
