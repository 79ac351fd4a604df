//! `cargo xtask ci`: everything a change must pass. `cargo xtask test` is a part of it.
//!
//! The tests use the features in `.cargo/features`, so they reuse the artifacts of `cargo run` and `cargo test`. The lints
//! run beside them. They deny warnings without `RUSTFLAGS`, which would force a rebuild.

mod background;
mod catalogue;
pub(crate) mod changed;
mod incremental;
mod report;
mod requirements;
mod reuse;
mod runner;
mod size;
mod slowest;
mod steps;
mod test_list;
mod tiers;

use std::path::Path;

use self::steps::{CargoRun, Step};
use crate::{clients, plugins, web};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Continue after a failed step, and report all failures at the end
    #[arg(long)]
    keep_going: bool,
    /// Leave out the tests that `cargo xtask test` runs
    #[arg(long)]
    without_fast_tests: bool,
    /// Leave out the tests in `.config/long-tests.txt`, and count them as skipped
    #[arg(long)]
    without_long_tests: bool,
}

/// Builds all tests, runs the fast ones and prints a summary.
pub(crate) fn test(root: &Path) -> Result<(), String> {
    let all = vec![steps::build(&["--workspace".to_owned()]), tiers::fast()];
    incremental::without_new_caches(root, || steps::run(root, all, false)).finish("test")
}

/// Runs all steps and prints a summary.
pub(crate) fn run(root: &Path, options: &Options) -> Result<(), String> {
    let workspace = ["--workspace".to_owned()];
    let lints = vec![
        ("clippy", steps::clippy(&workspace)),
        // The program as `cargo install` builds it, without the features that only tests enable.
        (
            "defaults",
            CargoRun::new("check --package macula-ctl --locked").env("CARGO_BUILD_WARNINGS", "deny"),
        ),
        ("docs", CargoRun::new("doc --workspace --no-deps --locked").env("RUSTDOCFLAGS", "-Dwarnings")),
    ];
    let mut all = vec![steps::format(), steps::tidy(), steps::build(&workspace)];
    if !options.without_fast_tests {
        all.push(tiers::fast());
    }
    all.extend([
        if options.without_long_tests { tiers::slow_without_long() } else { tiers::slow() },
        Step::check("reuse", reuse::check),
        Step::check("size", size::check),
        Step::suite("web", web::missing(), web::step),
        Step::suite("clients", clients::missing(), clients::step),
        Step::suite("plugins", plugins::missing(), plugins::step),
        CargoRun::new("test --doc --workspace --locked").counting_tests().step("doctests"),
    ]);
    slowest::clear(root);
    let report =
        incremental::without_new_caches(root, || steps::run_with_lints(root, all, lints, options.keep_going));
    slowest::print(root);
    report.finish("ci")
}
