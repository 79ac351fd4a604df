//! `cargo xtask fuzz`: runs the targets in `xtask/fuzz` one at a time under libFuzzer, on stable Rust.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::command::{cargo, output, target, watch};

const PACKAGE: &str = "macula-fuzz";

/// Limits per input: 8 KiB, 10 s and 2 GiB of memory.
const LIMITS: [&str; 3] = ["-max_len=8192", "-timeout=10", "-rss_limit_mb=2048"];

/// Maximum length of an input in the checked-in corpus, which keeps the corpus small.
const CORPUS_INPUT_BYTES_MAX: usize = 600;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Targets to fuzz [default: all]
    targets: Vec<String>,
    /// Duration in seconds, shared among the targets
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Replace the corpus in `xtask/fuzz/corpus` with a minimal set of inputs that has the same coverage
    #[arg(long)]
    keep: bool,
}

pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let root = &std::path::absolute(root).map_err(|cause| cause.to_string())?;
    let program = build(root)?;
    let names = chosen(&output(Command::new(&program))?, options.targets)?;
    let seconds = options.seconds.div_ceil(names.len() as u64).max(1);
    let mut failed = Vec::new();
    println!("{:<18} {:>10} {:>13} {:>12}", "target", "inputs", "edges before", "edges after");
    for name in &names {
        let fuzzer = Fuzzer { program: &program, name, folder: target(root).join("fuzz").join(name) };
        let corpus = root.join(format!("xtask/fuzz/corpus/{name}.txt"));
        let outcome =
            fuzzer.fuzz(seconds).and_then(|()| if options.keep { fuzzer.keep(&corpus) } else { Ok(()) });
        if let Err(problem) = outcome {
            println!("{name:<18} FAILED\n{problem}\n");
            failed.push(name.as_str());
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(format!("failed: {}", failed.join(", "))) }
}

/// Builds the instrumented executable and returns its path.
fn build(root: &Path) -> Result<PathBuf, String> {
    let mut build = cargo(
        root,
        &["build", "--locked", "--package", PACKAGE, "--features", "libfuzzer-sys/link_libfuzzer"],
    );
    build.env("RUSTC_WORKSPACE_WRAPPER", root.join("xtask/fuzz/instrument.sh"));
    watch(build, |_| ())?;
    Ok(target(root).join("debug").join(PACKAGE))
}

/// Validates `wanted` against `all`, which lists one target per line. An empty selection means all targets.
fn chosen(all: &str, wanted: Vec<String>) -> Result<Vec<String>, String> {
    let all: Vec<String> = all.lines().map(str::to_owned).collect();
    match wanted.iter().find(|name| !all.contains(name)) {
        Some(name) => Err(format!("unknown target `{name}`; expected one of {}", all.join(", "))),
        None => Ok(if wanted.is_empty() { all } else { wanted }),
    }
}

/// A libFuzzer invocation for one target.
struct Fuzzer<'a> {
    program: &'a Path,
    name: &'a str,
    /// Contains `seeds`, the inputs `found` by all runs so far, and failing inputs.
    folder: PathBuf,
}

impl Fuzzer<'_> {
    /// Fuzzes for `seconds` and prints one row of the result table.
    fn fuzz(&self, seconds: u64) -> Result<(), String> {
        let _ = fs::remove_dir_all(self.folder.join("seeds"));
        let mut command = self.command(&[&format!("-max_total_time={seconds}")], ["found", "seeds"]);
        command.env("MACULA_FUZZ_INPUTS", &self.folder);
        let log = logged(command)?;
        let ((_, before), (inputs, after)) =
            progress(&log, "INITED").zip(progress(&log, "DONE")).ok_or(&log)?;
        println!("{:<18} {inputs:>10} {before:>13} {after:>12}", self.name);
        Ok(())
    }

    /// Minimizes the corpus and writes it to `corpus`. libFuzzer merges inputs that add edges, shortest
    /// first.
    fn keep(&self, corpus: &Path) -> Result<(), String> {
        logged(self.command(&["-merge=1", "-use_counters=0"], ["seeds", "found"]))?;
        let written =
            added(&self.folder.join("seeds")).and_then(|inputs| fs::write(corpus, hexadecimal(inputs)));
        written.map_err(|cause| format!("{} could not be written: {cause}", corpus.display()))
    }

    fn command(&self, flags: &[&str], folders: [&str; 2]) -> Command {
        let mut command = Command::new(self.program);
        command.env("MACULA_FUZZ_TARGET", self.name).args(LIMITS).args(flags);
        command.arg(format!("-artifact_prefix={}/", self.folder.display()));
        command.args(folders.map(|name| self.folder.join(name)));
        command
    }
}

/// Runs libFuzzer and returns its log. On failure, progress lines are removed, which leaves the failed
/// assertion and the path of the input.
fn logged(mut command: Command) -> Result<String, String> {
    let output = command.output().map_err(|cause| format!("{PACKAGE} could not be run: {cause}"))?;
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() {
        return Ok(log);
    }
    let is_progress =
        |line: &str| ["#", "INFO:", "\tNEW_FUNC", "WARNING:"].iter().any(|it| line.starts_with(it));
    Err(log.lines().filter(|line| !is_progress(line)).collect::<Vec<_>>().join("\n"))
}

/// Parses the numbers of inputs and edges at `stage` from a line like `#512 DONE cov: 30 ft: 41`.
fn progress(log: &str, stage: &str) -> Option<(u64, u64)> {
    log.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [inputs, found, "cov:", edges, ..] if found == stage => {
            inputs.strip_prefix('#')?.parse().ok().zip(edges.parse().ok())
        }
        _ => None,
    })
}

/// Reads the inputs that libFuzzer added to `folder`.
fn added(folder: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut inputs = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with("given-") {
            inputs.push(fs::read(entry.path())?);
        }
    }
    Ok(inputs)
}

/// Encodes a corpus as one hexadecimal input per line, sorted to keep diffs small.
fn hexadecimal(mut inputs: Vec<Vec<u8>>) -> String {
    inputs.retain(|input| input.len() <= CORPUS_INPUT_BYTES_MAX);
    inputs.sort();
    let mut text = String::new();
    for input in inputs {
        input.iter().for_each(|byte| _ = write!(text, "{byte:02x}"));
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_read_from_the_log() {
        let log = "INFO: Seed: 1\n#31\tINITED cov: 120 ft: 150\n#40\tNEW    cov: 121 ft: 152\n#900\tDONE   cov: 300 ft: 410";
        assert_eq!((progress(log, "INITED"), progress(log, "DONE")), (Some((31, 120)), Some((900, 300))));
        assert_eq!(progress("#31\tINITED ft: 1 corp: 1/1b", "INITED"), None, "nothing is instrumented");
    }

    #[test]
    fn corpus_is_sorted_and_omits_long_inputs() {
        assert_eq!(
            hexadecimal(vec![vec![0xff, 1], vec![0; CORPUS_INPUT_BYTES_MAX + 1], vec![10]]),
            "0a\nff01\n"
        );
    }

    #[test]
    fn unknown_target_error_lists_valid_targets() {
        assert_eq!(chosen("a\nb\n", Vec::new()).unwrap(), ["a", "b"]);
        assert_eq!(chosen("a\nb\n", vec!["b".into()]).unwrap(), ["b"]);
        assert!(chosen("a\nb\n", vec!["c".into()]).unwrap_err().ends_with("expected one of a, b"));
    }
}
