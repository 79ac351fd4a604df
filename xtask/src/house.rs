//! `cargo xtask house`: simulates a smart home with MQTT devices and web pages, injects faults, and checks
//! the delivery guarantees. The simulation is implemented in Python, in `xtask/house`.
//!
//! It runs in the core of an [`Internet`]. To change the network, it prints a line `@SITE ACTION` and reads a
//! line with the reply.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::command::watch;
use crate::internet::{Direction, Internet, Kind, Site, isolated_xtask};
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
    /// Kinds of faults: kill, partition, one-way, pause, full-disk, nat [default: all]
    #[arg(long, num_args = 1..)]
    faults: Vec<String>,
    /// Seed for the faults and the devices' behaviour [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Use this `macula_ctl` [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Set for the child process, to the simulation's command line
    #[arg(long, hide = true, num_args = 1.., allow_hyphen_values = true)]
    isolated: Vec<String>,
}

/// Lints and tests the simulation, then runs it.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    if let [program, arguments @ ..] = &options.isolated[..] {
        return run_isolated(Command::new(program).args(arguments));
    }
    web::need(&clients::missing())?;
    let binary = web::macula_ctl(root, options.binary)?;
    let folder = root.join(FOLDER);
    // The pages load the JavaScript client and its packages.
    web::lint(&root.join("clients/js"))?;
    let tools = clients::check_python(root, &folder, &binary, |_| ())?;
    let mut house = isolated_xtask()?;
    house.args(["house", "--isolated"]).arg(tools.join("python"));
    let minutes = options.minutes.to_string();
    let nodes = options.nodes.to_string();
    house.args(["-m", "house", "--minutes", &minutes, "--nodes", &nodes, "--program"]).arg(binary);
    house.current_dir(&folder);
    house.args(options.seed.map(|seed| format!("--seed={seed}")));
    house.arg("--faults").args(options.faults);
    watch(house, |_| ())
}

/// Runs the simulation, serves its requests and prints the rest of its output.
fn run_isolated(simulation: &mut Command) -> Result<(), String> {
    let failed = |cause| format!("cannot run the simulation: {cause}");
    let mut internet = Internet::new()?;
    let mut sites = HashMap::new();
    let mut child = simulation.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(failed)?;
    let mut replies = child.stdin.take().expect("stdin is piped");
    for line in BufReader::new(child.stdout.take().expect("stdout is piped")).lines() {
        let line = line.map_err(failed)?;
        match line.strip_prefix('@') {
            // An error closes the pipe, which makes the simulation stop its nodes and exit.
            Some(request) => {
                writeln!(replies, "{}", serve(&mut internet, &mut sites, request)?).map_err(failed)?;
            }
            None => println!("{line}"),
        }
    }
    if child.wait().map_err(failed)?.success() { Ok(()) } else { Err("the simulation failed".into()) }
}

fn serve(
    internet: &mut Internet,
    sites: &mut HashMap<String, Site>,
    request: &str,
) -> Result<String, String> {
    let words: Vec<&str> = request.split(' ').collect();
    if let [name, "add", kind, ..] = words[..] {
        let kind = if kind == "public" { Kind::Public } else { Kind::Home };
        sites.insert(name.to_owned(), internet.add_site(name, kind)?);
    }
    let site = sites.get(words[0]).ok_or(format!("unknown site in `{request}`"))?;
    match words[1..] {
        ["add", "public"] => return Ok(site.address()?.to_string()),
        ["add", "private", ports] => return site.forward_ports(ports),
        ["heal"] => return Ok(site.heal()?.to_string()),
        ["answered-mappings"] => return Ok(site.answered_mappings()?.to_string()),
        ["cut", "inbound"] => site.cut(Direction::Inbound)?,
        ["cut", "outbound"] => site.cut(Direction::Outbound)?,
        ["cut", "both"] => site.cut(Direction::Both)?,
        ["rebind", kind] => site.set_symmetric(kind == "symmetric").and_then(|()| site.change_address())?,
        _ => return Err(format!("unknown action in `{request}`")),
    }
    Ok(String::new())
}
