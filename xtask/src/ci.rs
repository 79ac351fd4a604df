//! `cargo xtask ci`: everything a change must pass, cheapest first.
//!
//! All steps but `defaults` use the features in `.cargo/features`, so they reuse the artifacts of `cargo run` and
//! `cargo test`. They deny warnings by argument, because `RUSTFLAGS` would force a rebuild.

pub(crate) mod changed;
mod report;
mod reuse;
mod size;
mod slowest;
mod steps;

use std::path::Path;

use self::steps::{CargoRun, Step};
use crate::{clients, plugins, web};

/// Runs all steps and prints a summary. Stops at the first failure unless `keep_going` is set.
pub(crate) fn run(root: &Path, keep_going: bool) -> Result<(), String> {
    let workspace = ["--workspace".to_owned()];
    let mut all = vec![
        steps::format(),
        steps::tidy(),
        steps::clippy(&workspace),
        // The program as `cargo install` builds it, without the features that only tests enable.
        CargoRun::new("check --package macula-ctl --locked").denying_warnings().step("defaults"),
    ];
    all.extend(steps::tests(steps::has_nextest(root), &workspace, "default"));
    all.extend([
        Step::check("reuse", reuse::check),
        Step::check("size", size::check),
        Step::suite("web", web::missing(), web::step),
        Step::suite("clients", clients::missing(), clients::step),
        Step::suite("plugins", plugins::missing(), plugins::step),
        CargoRun::new("test --doc --workspace --locked").counting_tests().step("doctests"),
        CargoRun::new("doc --workspace --no-deps --locked").env("RUSTDOCFLAGS", "-Dwarnings").step("docs"),
    ]);
    slowest::clear(root);
    let report = steps::run(root, all, keep_going);
    slowest::print(root);
    report.finish("ci")
}
