//! The executables and the working directory of the scenarios. Executables are built on first use.

use std::cell::{Cell, OnceCell};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::usage::{self, Usage};
use crate::chaos;
use crate::command::{cargo, output, target, watch};

type Program = OnceCell<Result<PathBuf, String>>;

pub(super) struct Rig {
    /// Parent of the home directories of all meshes.
    pub(super) folder: PathBuf,
    root: PathBuf,
    binary: Program,
    simulator: Program,
    homes: Cell<u32>,
}

/// The output and resource usage of a successful simulator run.
pub(super) struct Simulated {
    printed: String,
    pub(super) usage: Usage,
}

impl Rig {
    pub(super) fn new(root: &Path, binary: Option<PathBuf>, simulator: Option<PathBuf>) -> Self {
        let given = |path: Option<PathBuf>| path.map_or_else(Program::new, |path| Program::from(Ok(path)));
        Self {
            folder: std::env::temp_dir().join(format!("macula-proof-{}", std::process::id())),
            root: root.to_owned(),
            binary: given(binary),
            simulator: given(simulator),
            homes: Cell::new(0),
        }
    }

    /// Returns the path of `macula_ctl`.
    pub(super) fn binary(&self) -> Result<PathBuf, String> {
        self.binary.get_or_init(|| chaos::build(&self.root)).clone()
    }

    /// Creates an empty home directory.
    pub(super) fn home(&self) -> Result<PathBuf, String> {
        let home = self.folder.join(self.homes.replace(self.homes.get() + 1).to_string());
        std::fs::create_dir_all(&home).map_err(|error| format!("{}: {error}", home.display()))?;
        Ok(home)
    }

    /// Runs `macula_ctl` and returns its standard output.
    pub(super) fn ctl(&self, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(self.binary()?);
        command.args(arguments).env("HOME", self.home()?);
        output(command)
    }

    /// Runs a scenario of the simulator, with its default seed.
    pub(super) fn simulate(&self, scenario: &str, nodes: usize) -> Result<Simulated, String> {
        let build = || -> Result<PathBuf, String> {
            watch(cargo(&self.root, &["build", "--release", "--locked", "--package", "macula-sim"]), |_| ())?;
            Ok(target(&self.root).join("release/macula-sim"))
        };
        let mut command = Command::new(self.simulator.get_or_init(build).clone()?);
        command.args(["--scenario", scenario, "--nodes", &nodes.to_string()]);
        let (printed, usage) = usage::of_command(command)?;
        Ok(Simulated { printed, usage })
    }
}

impl Simulated {
    /// Returns the last number in the output row that starts with `label`.
    pub(super) fn number(&self, label: &str) -> Result<f64, String> {
        let value = self.printed.lines().find_map(|line| line.trim_start().strip_prefix(label));
        let number =
            value.and_then(|value| value.split_whitespace().rev().find_map(|word| word.parse().ok()));
        number.ok_or_else(|| format!("the simulator printed no number for `{label}`:\n{}", self.printed))
    }
}
