//! `cargo xtask compat`: checks that the programs, data and meshes of every release keep working.
//!
//! ```text
//!  surface    commands, options, configuration keys, routes, metric names, data on disk: the tests called `released`
//!  commands   a release's `macula_ctl` runs its commands against a current node
//!  upgrade    three nodes of a release are replaced one by one while applications, MQTT clients and links use them
//!  rollback   a site goes back to 0.3.0 or 0.4.0 and is upgraded again, under traffic
//!  clients    the tests of a release's client libraries run against the current gateway and the current libraries
//!  api        `cargo semver-checks` compares the Rust libraries with those of a release
//! ```

mod api;
mod clients;
mod commands;
mod devices;
mod inline;
mod ledger;
mod links;
mod rollback;
mod shadowing;
mod upgrade;

use std::path::{Path, PathBuf};

use clap::ValueEnum;

use crate::command::{cargo, git, output, target, watch};

/// A commit that later versions must stay compatible with.
struct Release {
    commit: &'static str,
    /// Whether the release includes the gateway, links and client libraries.
    has_gateway: bool,
    /// The libraries that no earlier release had.
    new_libraries: &'static [&'static str],
}

/// All releases, oldest first.
const RELEASES: [Release; 6] = [
    Release {
        commit: "fb0b506",
        has_gateway: false,
        new_libraries: &[
            "macula-proto",
            "macula-transport",
            "macula-membership",
            "macula-dht",
            "macula-pubsub",
            "macula-rpc",
            "macula-platform",
            "macula",
            "macula-console",
        ],
    },
    Release { commit: "09837065", has_gateway: true, new_libraries: &["macula-http", "macula-gateway"] },
    Release {
        commit: "5d18abd9",
        has_gateway: true,
        new_libraries: &[
            "macula-plugin",
            "macula-stream",
            "macula-trust",
            "macula-discovery",
            "macula-config",
            "macula-diagnostics",
        ],
    },
    Release {
        commit: "b024921c",
        has_gateway: true,
        new_libraries: &[
            "macula-storage",
            "macula-consensus",
            "macula-state",
            "macula-mqtt",
            "macula-gateway-core",
            "macula-links",
        ],
    },
    Release { commit: "91fb3ceb", has_gateway: true, new_libraries: &["macula-consensus-store"] },
    Release {
        commit: "0ac59d83",
        has_gateway: true,
        new_libraries: &["macula-gateway-clients", "macula-gateway-sessions"],
    },
];

/// The commit of the latest release.
pub(crate) const LATEST_RELEASE: &str = RELEASES[RELEASES.len() - 1].commit;

/// The releases to which a node can go back.
const ROLLBACK_RELEASES: [&str; 2] = ["91fb3ceb", LATEST_RELEASE];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Compare with this release only
    #[arg(long, value_name = "COMMIT", value_parser = RELEASES.map(|release| release.commit))]
    release: Option<String>,
    /// Use this `macula_ctl` of that release [default: build it]
    #[arg(long, value_name = "PATH", requires = "release")]
    released: Option<PathBuf>,
    /// Use this `macula_ctl` of the current source [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Commands, configuration, routes, metrics, data on disk
    Surface,
    /// A release's commands against a current node
    Commands,
    /// Rolling upgrade of a mesh
    Upgrade,
    /// Rollback of a site to 0.3.0 or 0.4.0
    Rollback,
    /// The JavaScript and Python clients
    Clients,
    /// The Rust libraries' public items
    Api,
}

/// Runs all parts, or only the selected one.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let wanted = |part| options.only.is_none_or(|only| only == part);
    let is_selected = |release: &&Release| options.release.as_ref().is_none_or(|only| only == release.commit);
    let releases: Vec<&Release> = RELEASES.iter().filter(is_selected).collect();
    let binary = || crate::web::macula_ctl(root, options.binary.clone());
    if wanted(Part::Surface) {
        surface(root)?;
    }
    for release in &releases {
        let in_release = |problem| format!("{}: {problem}", release.commit);
        let released = || options.released.clone().map_or_else(|| release.build(root), Ok);
        if wanted(Part::Commands) {
            commands::run(&released()?, &binary()?).map_err(in_release)?;
        }
        if wanted(Part::Upgrade) {
            upgrade::run(release, &released()?, &binary()?).map_err(in_release)?;
        }
        if wanted(Part::Rollback) && ROLLBACK_RELEASES.contains(&release.commit) {
            rollback::run(&released()?, &binary()?).map_err(in_release)?;
        }
        if wanted(Part::Clients) && release.has_gateway {
            clients::run(root, &release.sources(root)?, &binary()?).map_err(in_release)?;
        }
    }
    if wanted(Part::Api) {
        api::run(root, &releases)?;
    }
    let commits: Vec<_> = releases.iter().map(|release| release.commit).collect();
    println!("compat: passed against {}", commits.join(", "));
    Ok(())
}

/// Runs the tests that compare with the recorded surface of all releases.
fn surface(root: &Path) -> Result<(), String> {
    watch(cargo(root, &["test", "--locked", "--package", "macula", "--test", "released"]), |_| ())?;
    let nodes = ["test", "--locked", "--package", "macula-ctl", "--test", "all", "released::"];
    watch(cargo(root, &nodes), |_| ())?;
    let commands = ["test", "--locked", "--package", "macula-ctl", "--bin", "macula_ctl", "released"];
    watch(cargo(root, &commands), |_| ())
}

impl Release {
    /// Returns all libraries of the release.
    fn libraries(&self) -> Vec<&'static str> {
        let earlier = RELEASES.iter().take_while(|release| release.commit != self.commit);
        earlier.chain([self]).flat_map(|release| release.new_libraries).copied().collect()
    }

    /// Returns a checkout of the release below `target`, and creates it on first use.
    fn sources(&self, root: &Path) -> Result<PathBuf, String> {
        let sources = target(root).join("released").join(self.commit);
        if !sources.join("Cargo.toml").exists() {
            let path = sources.display().to_string();
            output(git(root, &["clone", "--quiet", "--shared", "--no-checkout", ".", &path]))?;
            output(git(&sources, &["checkout", "--quiet", self.commit]))?;
        }
        Ok(sources)
    }

    /// Builds the release's `macula_ctl` with the profile that compiles fastest.
    fn build(&self, root: &Path) -> Result<PathBuf, String> {
        let sources = self.sources(root)?;
        let target = sources.join("target");
        let mut build = cargo(root, &["build", "--locked", "--package", "macula-ctl"]);
        build.current_dir(sources).env("CARGO_TARGET_DIR", &target);
        watch(build, |_| ())?;
        Ok(target.join("debug/macula_ctl"))
    }
}
