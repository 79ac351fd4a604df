//! Compares the public API of each library with that of each release, using `cargo semver-checks`.
//!
//! We run rustdoc ourselves, once per version and with a shared target directory. The tool would otherwise compile
//! the dependencies of each library twice.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use super::inline::{inline, prepare};
use super::{LATEST_RELEASE, RELEASES, Release, shadowing};
use crate::command::{cargo, output, watch};

/// A library that was released as internal. Only the items that other libraries re-export are compared.
const INTERNAL: &str = "macula-gateway-core";

/// The libraries that no release had. They are described too, because the others may re-export their items.
const UNRELEASED_LIBRARIES: [&str; 7] = [
    "macula-backup",
    "macula-checker",
    "macula-files",
    "macula-fleet",
    "macula-gateway-clients",
    "macula-gateway-sessions",
    "macula-history",
];

/// The rustdoc flags that `cargo semver-checks` needs. They require `RUSTC_BOOTSTRAP` on a stable toolchain.
const RUSTDOC_FLAGS: &str = "-Zunstable-options --document-private-items --document-hidden-items --output-format=json --cap-lints=allow";

/// Files whose types may gain fields and variants: wire messages, Raft commands and admin API documents. Readers
/// ignore unknown fields, and callers fill the remaining fields from `Default`. A struct that lacks it may not grow.
const GROWING: [&str; 4] =
    ["macula.v1.rs:", "/objects/command.rs:", "/group/injected_bug.rs:", "macula-console/src/api"];

/// Lints that are allowed for the types in [`GROWING`].
const GROWTH: [&str; 2] = ["constructible_struct_adds_field", "enum_variant_added"];

/// Differences between `fb0b506` and `09837065`. Undoing one would break programs of the later release, so that one counts. The
/// comparisons with later releases have no such exceptions.
const SUPERSEDED: [&str; 7] = [
    "variant Service::Unknown 6 -> 8 ",
    "variant ConfigError::Fixed 4 -> 5 ",
    "field SwimMetrics.round_trips ",
    "field PubSubMetrics.acknowledged_seconds ",
    "field CoordinationConfig.founders_expected ",
    "field Injected.network ",
    "field headers of variant ServeEvent::Call ",
];

/// Methods whose `impl Trait` parameter has gained a marker type. They had no type parameter that a caller could name, and
/// the tests in `released_calls.rs` and `first_lines.rs` check that the marker is inferred.
const MARKED: [&str; 11] = [
    "CallRequest::payload",
    "Election::campaign",
    "Log::append",
    "Log::append_many",
    "Log::append_fenced",
    "Register::set",
    "Register::set_for",
    "Values::set",
    "Set::add",
    "Set::add_all",
    "Set::remove",
];

/// Compares each library. The error lists the breaking changes.
pub(super) fn run(root: &Path, releases: &[&Release]) -> Result<(), String> {
    if output(cargo(root, &["semver-checks", "--version"])).is_err() {
        println!("cargo-semver-checks is missing: installing it");
        watch(cargo(root, &["install", "--locked", "cargo-semver-checks"]), |_| ())?;
    }
    let released = RELEASES.iter().flat_map(|release| release.new_libraries).copied();
    let all: Vec<&str> = released.chain(UNRELEASED_LIBRARIES).collect();
    let today = describe(root, root, "today", &all)?;
    let mut breaks = Vec::new();
    for release in releases {
        let libraries = release.libraries();
        let before = describe(root, &release.sources(root)?, release.commit, &libraries)?;
        for library in libraries.into_iter().filter(|library| *library != INTERNAL) {
            let file = format!("{}.json", library.replace('-', "_"));
            let baseline = before.join(&file);
            let current = today.join(&file);
            let read = |file: &Path| read_json(file).map_err(|error| format!("{}: {error}", file.display()));
            let mut fixed_structs = HashSet::new();
            let mut found = Vec::new();
            // The fields and traits that a struct has gained between two releases cannot be removed again.
            if release.commit == LATEST_RELEASE {
                let released = read(&baseline)?;
                fixed_structs = structs_without_default(&released);
                found = shadowing::newly_shadowed(&released, &read(&current)?);
            }
            found.extend(compare(root, &baseline, &current, fixed_structs)?);
            found.retain(|found| !has_gained_marker(found));
            if release.commit == "fb0b506" {
                found.retain(|found| !SUPERSEDED.iter().any(|change| found.contains(change)));
            }
            breaks.extend(found.iter().map(|found| format!("{}: {found}", release.commit)));
        }
    }
    if breaks.is_empty() {
        Ok(())
    } else {
        Err(format!("released programs would break: {}", breaks.join("; ")))
    }
}

fn has_gained_marker(finding: &str) -> bool {
    MARKED.iter().any(|method| finding.contains(&format!("::{method} takes 1 generic types instead of 0")))
}

/// Returns the names of the structs in the files of [`GROWING`] that do not implement `Default`.
fn structs_without_default(library: &Value) -> HashSet<String> {
    let index = &library["index"];
    let is_default = |id: &Value| {
        let path = index[id.to_string()]["inner"]["impl"]["trait"]["path"].as_str();
        path.is_some_and(|path| path.rsplit("::").next() == Some("Default"))
    };
    let name_if_lacking = |item: &Value| {
        let impls = item["inner"]["struct"]["impls"].as_array()?;
        let place = format!("{}:", item["span"]["filename"].as_str()?);
        let name = item["name"].as_str()?;
        (is_growing(&place) && !impls.iter().any(is_default)).then(|| name.to_owned())
    };
    index.as_object().into_iter().flat_map(Map::values).filter_map(name_if_lacking).collect()
}

fn is_growing(place: &str) -> bool {
    GROWING.iter().any(|growing| place.contains(growing))
}

fn read_json(file: &Path) -> std::io::Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(file)?)?)
}

/// Returns the breaking changes between two descriptions of a library.
fn compare(
    root: &Path,
    before: &Path,
    today: &Path,
    fixed_structs: HashSet<String>,
) -> Result<Vec<String>, String> {
    let mut compare = cargo(root, &["semver-checks", "--release-type", "minor", "--color", "never"]);
    compare.arg("--baseline-rustdoc").arg(before).arg("--current-rustdoc").arg(today);
    let mut report = Report { fixed_structs, ..Report::default() };
    match watch(compare, |line| report.read(line)) {
        Err(problem) if report.findings == 0 => Err(problem),
        _ => Ok(report.breaks),
    }
}

/// The parsed output of the tool for one library.
#[derive(Default)]
struct Report {
    /// The structs that may not grow although they are in the files of [`GROWING`].
    fixed_structs: HashSet<String>,
    lint: String,
    /// Whether the following lines list items.
    listing: bool,
    findings: u32,
    /// Findings other than permitted growth.
    breaks: Vec<String>,
}

impl Report {
    fn read(&mut self, line: &str) {
        if let Some(failure) = line.strip_prefix("--- failure ") {
            self.lint = failure.split(':').next().unwrap_or_default().into();
        } else if line == "Failed in:" || line.is_empty() {
            self.listing = !line.is_empty();
        } else if self.listing && line.starts_with("  ") {
            self.findings += 1;
            let owner = line.trim().strip_prefix("field ").and_then(|field| field.split('.').next());
            let is_fixed = owner.is_some_and(|owner| self.fixed_structs.contains(owner));
            if is_fixed || !GROWTH.contains(&self.lint.as_str()) || !is_growing(line) {
                self.breaks.push(format!("{}: {}", self.lint, line.trim()));
            }
        }
    }
}

/// Writes the public items of all libraries in `sources` as JSON; returns the folder.
fn describe(root: &Path, sources: &Path, side: &str, libraries: &[&str]) -> Result<PathBuf, String> {
    let target = root.join("target/api");
    let packages = libraries.iter().flat_map(|library| ["--package", library]);
    // All versions produce the same file names, so cargo would consider the output of another version fresh.
    let mut clean = cargo(root, &["clean", "--locked"]);
    clean.args(packages.clone()).current_dir(sources).env("CARGO_TARGET_DIR", &target);
    watch(clean, |_| ())?;
    let args: Vec<&str> =
        ["doc", "--no-deps", "--all-features", "--locked"].into_iter().chain(packages).collect();
    let mut doc = cargo(root, &args);
    doc.current_dir(sources)
        .env("CARGO_TARGET_DIR", &target)
        .env("RUSTDOCFLAGS", RUSTDOC_FLAGS)
        .env("RUSTC_BOOTSTRAP", "1");
    watch(doc, |_| ())?;
    let kept = target.join(side);
    let failed =
        |error: std::io::Error| format!("cannot keep rustdoc's output in {}: {error}", kept.display());
    if kept.exists() {
        std::fs::remove_dir_all(&kept).map_err(failed)?;
    }
    std::fs::rename(target.join("doc"), &kept).map_err(failed)?;
    inline_dependencies(&kept, libraries).map_err(failed)?;
    Ok(kept)
}

/// Rewrites the JSON of each library in `folder` so that it includes the other `libraries` that it depends on.
fn inline_dependencies(folder: &Path, libraries: &[&str]) -> std::io::Result<()> {
    let mut crates = Vec::new();
    for library in libraries {
        let name = library.replace('-', "_");
        let file = folder.join(format!("{name}.json"));
        let mut json = read_json(&file)?;
        prepare(&mut json);
        crates.push((name, file, json));
    }
    for (_, file, json) in &crates {
        let external = json["external_crates"].as_object().into_iter().flat_map(|crates| crates.values());
        let external: Vec<_> = external.filter_map(|external| external["name"].as_str()).collect();
        let mut merged = json.clone();
        for (_, _, dependency) in crates.iter().filter(|(name, ..)| external.contains(&name.as_str())) {
            inline(&mut merged, dependency);
        }
        std::fs::write(file, serde_json::to_vec(&merged)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(lines: &[&str]) -> Report {
        let mut report = Report::default();
        lines.iter().for_each(|line| report.read(line));
        report
    }

    #[test]
    fn struct_without_default_may_not_grow() {
        let api = "macula-console/src/api/durable.rs";
        let structure = |name: &str, file: &str, impls: &[u64]| json!({ "name": name, "span": { "filename": file }, "inner": { "struct": { "impls": impls } } });
        let implementation = |path: &str| json!({ "inner": { "impl": { "trait": { "path": path } } } });
        let library = json!({ "index": {
            "1": implementation("Clone"),
            "2": implementation("Default"),
            "3": structure("Backlog", api, &[1]),
            "4": structure("Outbox", api, &[1, 2]),
            "5": structure("Outbox", "macula-stream/src/outbox.rs", &[1]),
        } });
        let mut report = Report { fixed_structs: structs_without_default(&library), ..Report::default() };
        report.read("--- failure constructible_struct_adds_field: struct adds field ---");
        report.read("Failed in:");
        report.read(&format!("  field Backlog.parked in {api}:35"));
        report.read(&format!("  field Outbox.age in {api}:90"));
        assert_eq!(
            report.breaks,
            [format!("constructible_struct_adds_field: field Backlog.parked in {api}:35")]
        );
    }

    #[test]
    fn only_listed_types_may_grow() {
        let added = "--- failure constructible_struct_adds_field: struct adds field ---";
        let grown =
            read(&[added, "", "Failed in:", "  field Hello.age in target/out/macula.v1.rs:59", "", "done"]);
        assert_eq!((grown.findings, grown.breaks.len()), (1, 0));
        let broken = read(&[added, "Failed in:", "  field Config.age in macula/src/config.rs:59"]);
        assert_eq!(broken.breaks.len(), 1);
        let lost = read(&[
            "--- failure struct_missing: gone ---",
            "Failed in:",
            "  struct Hello in macula.v1.rs:59",
        ]);
        assert_eq!(lost.breaks, ["struct_missing: struct Hello in macula.v1.rs:59"]);
    }
}
