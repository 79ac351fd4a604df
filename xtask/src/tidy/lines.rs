//! Rules about what stands in files: each line is looked at by itself.

use super::Finding;

/// Names that say nothing, also as a part of a longer name.
const EMPTY_NAMES: [&str; 6] = ["utils", "util", "common", "helpers", "helper", "manager"];

/// Words in comments that mark something as unfinished. Written in two parts, since this file is checked as well.
const NOTES: [&str; 2] = [concat!("FIX", "ME"), concat!("XX", "X")];

/// Folders that exist on the writer's machine only.
const PLACES: [&str; 5] = [
    concat!("/ho", "me/"),
    concat!("/ro", "ot/"),
    concat!("/Us", "ers/"),
    concat!("/t", "mp/"),
    concat!("/wo", "rk/"),
];

/// A rule that is broken, and what to do.
type Broken = (&'static str, String);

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
        let mut broken: Vec<Broken> = place(line).into_iter().collect();
        if is_rust {
            let code = code(line);
            let of_kind = if at < tests { decoding(&code) } else { sleep(&code, is_paused) };
            let rules = [note(line), module(&code), ignored(&code), unbounded(&code), of_kind];
            broken.extend(rules.into_iter().flatten());
        }
        let above = at.checked_sub(1).map_or("", |above| lines[above]);
        broken.retain(|(rule, _)| !(allows(line, rule) || is_comment(above) && allows(above, rule)));
        findings.extend(broken.into_iter().map(|(rule, advice)| Finding::new(path, at + 1, rule, advice)));
    }
    findings
}

fn whole_file(path: &str, lines: &[&str]) -> impl Iterator<Item = Broken> {
    let has_docs = is_test_file(path) || lines.first().is_some_and(|line| line.starts_with("//!"));
    let docs = (!has_docs)
        .then(|| ("docs", "begin the file with `//!` and one sentence: what this module is".to_owned()));
    let name = path.trim_end_matches(".rs").split('/').find_map(empty_name);
    docs.into_iter().chain(name)
}

fn empty_name(name: &str) -> Option<Broken> {
    let is_empty = name.split(['_', '-']).any(|part| EMPTY_NAMES.contains(&part));
    is_empty.then(|| ("names", format!("`{name}` says nothing: name the module after the one idea it holds")))
}

fn module(code: &str) -> Option<Broken> {
    let mut words = code.split(|c: char| !is_word(c));
    words.find(|word| *word == "mod").and_then(|_| empty_name(words.next()?))
}

fn place(line: &str) -> Option<Broken> {
    // Not in the middle of a path or of an address.
    let begins = |place: &&str| {
        line.match_indices(*place).any(|(at, _)| {
            let before = line[..at].chars().next_back();
            before.is_none_or(|c| !c.is_alphanumeric() && !"_-./*})$~<".contains(c))
        })
    };
    let place = PLACES.into_iter().find(begins)?;
    let advice = "exists on one machine only: use a relative path, a variable or a temporary folder";
    Some(("path", format!("`{place}` {advice}")))
}

fn note(line: &str) -> Option<Broken> {
    let word = line.split(|c| !is_word(c)).find(|word| NOTES.contains(word))?;
    Some(("unfinished", format!("{word}: fix it, or write down as plain text what is missing and why")))
}

fn ignored(code: &str) -> Option<Broken> {
    let advice = "a test that does not run proves nothing: mend it or remove it";
    code.contains("#[ignore").then(|| ("ignored", advice.to_owned()))
}

fn unbounded(code: &str) -> Option<Broken> {
    let tokio = ["unbounded_channel", "UnboundedSender", "UnboundedReceiver", "::unbounded("];
    // The standard library's channel takes no capacity; tokio's, of the same name, must be given one.
    let std = code
        .split_once("mpsc::channel")
        .is_some_and(|(_, rest)| rest.starts_with("()") || (rest.starts_with("::<") && rest.contains(">()")));
    let advice =
        "a queue without a bound grows until memory ends: give it a capacity and say what happens when full";
    (std || tokio.iter().any(|name| code.contains(name))).then(|| ("unbounded", advice.to_owned()))
}

/// Under paused time a sleep is an event like any other.
fn sleep(code: &str, is_paused: bool) -> Option<Broken> {
    let sleeps = code.match_indices("sleep(").any(|(at, _)| {
        let before = &code[..at];
        !before.ends_with(is_word) && !before.ends_with("fn ")
    });
    let advice = "wait for the event itself, or run the test under paused time (`start_paused = true`)";
    (sleeps && (!is_paused || code.contains("thread::sleep("))).then(|| ("sleep", advice.to_owned()))
}

/// `wire::Message::decode(…)`: prost's own, which knows no limits. Tests may use it.
fn decoding(code: &str) -> Option<Broken> {
    let (path, _) = code.split_once("::decode(")?;
    let path = path.rsplit(|c| !is_word(c) && c != ':').next()?;
    let advice = "prost's decoder knows no limits: use `macula_proto::decode::<wire::…>`";
    path.contains("wire::").then(|| ("decode", advice.to_owned()))
}

fn is_test_file(path: &str) -> bool {
    path.ends_with("_test.rs") || path.split('/').any(|folder| matches!(folder, "tests" | "benches"))
}

/// Where the tests begin, which are the last item of a file.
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

/// A line without its strings and its comment.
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

/// Whether a comment in this line lifts `rule`, with a reason.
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
    fn files_say_what_they_are() {
        assert_eq!(rules("a/src/probe.rs", "// Probing."), [(1, "docs")]);
        assert_eq!(rules("a/src/probe_test.rs", "use super::*;"), []);
        assert_eq!(rules("a/src/connection_manager.rs", "//! x"), [(1, "names")]);
    }

    #[test]
    fn a_rule_is_lifted_by_a_comment_with_a_reason() {
        let found = |text: &str| rules("a/tests/x.rs", text).len();
        assert_eq!(found("sleep(d); // tidy: allow(sleep): the kernel gives no event for this"), 0);
        assert_eq!(found("// tidy: allow(sleep): no event\nsleep(d);\nsleep(d);"), 1);
        assert_eq!(found("sleep(d); // tidy: allow(sleep):"), 1);
        assert_eq!(found("sleep(d); // tidy: allow(unbounded): no"), 1);
    }
}
