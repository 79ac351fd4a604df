//! `cargo xtask house`: simulates a smart home with MQTT devices and web pages, injects faults, and checks
//! the delivery guarantees. The simulation is implemented in Python, in `xtask/house`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::watch;
use crate::{clients, web};

const FOLDER: &str = "xtask/house";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Duration in minutes
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Number of nodes
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Seed for the faults and the devices' behaviour [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Use this `macula_ctl` [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Lints and tests the simulation, then runs it.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    web::need(&clients::missing())?;
    let binary = web::macula_ctl(root, options.binary)?;
    let folder = root.join(FOLDER);
    // The pages load the JavaScript client and its packages.
    web::lint(&root.join("clients/js"))?;
    let tools = clients::check_python(root, &folder, &binary, |_| ())?;
    let mut house = Command::new(tools.join("python"));
    let minutes = options.minutes.to_string();
    let nodes = options.nodes.to_string();
    house.args(["-m", "house", "--minutes", &minutes, "--nodes", &nodes, "--program"]).arg(binary);
    house.current_dir(&folder);
    if let Some(seed) = options.seed {
        house.args(["--seed", &seed.to_string()]);
    }
    watch(house, |_| ())
}
