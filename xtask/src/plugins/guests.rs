//! The expected behaviour of the example and conformance modules under `macula_ctl plugin test`.

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use super::record;
use crate::tally::Tally;

/// Exit code of `plugin test` if a handler fails.
const PLUGIN_FAILED: i32 = 7;

/// One run of `plugin test`.
struct Case {
    module: &'static str,
    /// Arguments, separated by spaces.
    arguments: &'static str,
    /// The lines that [`transcript`] returns. An `error:` line need only be part of the actual error.
    expected: &'static [&'static str],
}

const CONVERSION: Case = Case {
    module: "celsius",
    arguments: "--topic raw.t --payload 70.2",
    expected: &["celsius.t 21.2 application/json"],
};

const BOTH_LANGUAGES: &[Case] = &[
    CONVERSION,
    Case {
        module: "celsius",
        arguments: "--topic raw/v1.0 --payload warm --payload 212",
        expected: &["error: expected a number", "celsius/v1.0 100.0 application/json"],
    },
    Case {
        module: "deadband",
        arguments: "--topic t --set band=0.5 --payload 20 --payload 20.25 --payload 20.5",
        expected: &["filtered.t 20 application/json", "filtered.t 20.5 application/json"],
    },
    Case {
        module: "deadband",
        arguments: "--topic t --set band=-1 --payload 20",
        expected: &["error: `band`"],
    },
    Case {
        module: "conformance",
        arguments: "--topic forward --payload é --header h=1 --retain",
        expected: &["out é text/plain h=1 retained"],
    },
    Case {
        module: "conformance",
        arguments: "--topic amend --payload old --header h=1 --retain",
        expected: &["out new text/plain h=1 added=2"],
    },
    Case {
        module: "conformance",
        arguments: "--topic describe --header h=é --set s=2 --tag t=3 --retain",
        expected: &[
            "out header=é setting=2 tag=3 retained=true type=text/plain sender= node=test text/plain retained",
        ],
    },
    Case {
        module: "conformance",
        arguments: "--topic describe",
        expected: &[
            "out header=- setting=- tag=- retained=false type=text/plain sender= node=test text/plain retained",
        ],
    },
    Case {
        module: "conformance",
        arguments: "--topic log",
        expected: &["debug one", "info two", "warning three", "error four"],
    },
    Case {
        module: "conformance",
        arguments: "--topic store --payload first --payload fail --payload crash --tick",
        expected: &["error: failed on request", "error: crashed on request", "stored first"],
    },
    Case {
        module: "conformance",
        arguments: "--topic store --payload first --payload remove --tick",
        expected: &["stored nothing"],
    },
    Case {
        module: "conformance",
        arguments: "--call echo --payload hi",
        expected: &["called echo", "reply hi"],
    },
    Case {
        module: "conformance",
        arguments: "--topic t --validate --payload good --payload bad",
        expected: &["error: not good"],
    },
    Case {
        module: "conformance",
        arguments: "--tick --set refuse=unwilling",
        expected: &["error: unwilling"],
    },
];

const RUST_ONLY: &[Case] = &[
    Case {
        module: "celsius",
        arguments: r#"--topic raw.t --payload {"fahrenheit":70.2,"id":1}"#,
        expected: &[r#"celsius.t {"fahrenheit":70.2,"id":1,"celsius":21.2} application/json"#],
    },
    Case {
        module: "validate_json",
        arguments: r#"--topic t --validate --set require=id:number --payload {"id":1} --payload {} --payload {"#,
        expected: &["error: `id` is missing", "error: invalid JSON"],
    },
];

/// Checks the Rust modules in `folder`.
pub(super) fn check_rust(binary: &Path, folder: &Path, tests: &mut Tally) -> Result<(), String> {
    check_cases(binary, folder, BOTH_LANGUAGES.iter().chain(RUST_ONLY), tests)
}

/// Checks the AssemblyScript modules in `folder`.
pub(super) fn check_assemblyscript(binary: &Path, folder: &Path, tests: &mut Tally) -> Result<(), String> {
    check_cases(binary, folder, BOTH_LANGUAGES.iter(), tests)
}

/// Checks that `module` behaves like the `celsius` example.
pub(super) fn converts_a_number(binary: &Path, module: &Path) -> Result<(), String> {
    check_case(binary, module, &CONVERSION)
}

fn check_cases<'a>(
    binary: &Path,
    folder: &Path,
    cases: impl Iterator<Item = &'a Case>,
    tests: &mut Tally,
) -> Result<(), String> {
    for case in cases {
        let module = folder.join(case.module).with_extension("wasm");
        record(tests, &module, case.arguments, check_case(binary, &module, case))?;
    }
    let module = folder.join("conformance.wasm");
    record(tests, &module, "--topic clock", check_clock(binary, &module))
}

fn check_case(binary: &Path, module: &Path, case: &Case) -> Result<(), String> {
    let actual = transcript(binary, module, case.arguments)?;
    let matches = |(actual, expected): (&String, &&str)| match expected.strip_prefix("error: ") {
        Some(part) => actual.starts_with("error: ") && actual.contains(part),
        None => actual == expected,
    };
    if actual.len() == case.expected.len() && actual.iter().zip(case.expected).all(matches) {
        return Ok(());
    }
    Err(format!("expected {:?}, got {actual:?}", case.expected))
}

fn check_clock(binary: &Path, module: &Path) -> Result<(), String> {
    let now_ms = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let before = now_ms();
    let actual = transcript(binary, module, "--topic clock")?.concat();
    match actual.strip_prefix("out ").and_then(|time| time.parse().ok()) {
        Some(time) if (before..=now_ms()).contains(&time) => Ok(()),
        _ => Err(format!("expected a time shortly after {before}, got `{actual}`")),
    }
}

/// Runs `plugin test`, and returns a line for each log line, output, reply and error.
fn transcript(binary: &Path, module: &Path, arguments: &str) -> Result<Vec<String>, String> {
    let mut test = Command::new(binary);
    test.args(["plugin", "test", "-o", "json"]).arg(module).args(arguments.split(' '));
    let output = test.output().map_err(|cause| format!("cannot run {}: {cause}", binary.display()))?;
    let mut lines = Vec::new();
    for document in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
        let document = document.map_err(|cause| format!("invalid output: {cause}"))?;
        if document["handler"].is_string() {
            lines.extend(describe_invocation(&document));
        }
    }
    let expected_code = if lines.iter().any(|line| line.starts_with("error: ")) { PLUGIN_FAILED } else { 0 };
    if output.status.code() != Some(expected_code) {
        let printed = [output.stdout, output.stderr].concat();
        return Err(format!("unexpected {}: {}", output.status, String::from_utf8_lossy(&printed)));
    }
    Ok(lines)
}

fn describe_invocation(invocation: &Value) -> Vec<String> {
    let log =
        items(&invocation["log"]).map(|line| format!("{} {}", text(&line["level"]), text(&line["text"])));
    let outputs = items(&invocation["outputs"]).map(describe_output);
    let reply = invocation["reply"]["text"].as_str().map(|reply| format!("reply {reply}"));
    let error = invocation["error"]["message"].as_str().map(|message| format!("error: {message}"));
    log.chain(outputs).chain(reply).chain(error).collect()
}

fn describe_output(output: &Value) -> String {
    let mut words = Vec::from(["topic", "text", "content_type"].map(|name| text(&output[name]).to_owned()));
    words
        .extend(items(&output["headers"]).map(|header| format!("{}={}", text(&header[0]), text(&header[1]))));
    if output["retain"] == true {
        words.push("retained".into());
    }
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
