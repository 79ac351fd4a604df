//! `cargo xtask pods`: the pods of the Kubernetes chart and the services of the Compose file run as processes in
//! namespaces, and are scaled, rolled and robbed of their volumes. The cluster is a program in Python, in `xtask/pods`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::watch;
use crate::{clients, web};

/// Where the program and its tests are.
const FOLDER: &str = "xtask/pods";

/// The programs that it runs, besides those of every Linux.
const TOOLS: [&str; 7] = ["python3", "dnsmasq", "ip", "nsenter", "openssl", "setpriv", "unshare"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Scenarios to run, such as `scale`, `roll` or `lose` [default: all]
    #[arg(value_name = "SCENARIO")]
    scenarios: Vec<String>,
    /// Use this `macula_ctl` [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Checks the program, then runs it. Only root can.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    web::need(&TOOLS.into_iter().filter(|tool| web::find(tool).is_none()).collect::<Vec<_>>())?;
    let binary = web::macula_ctl(root, options.binary)?;
    let folder = root.join(FOLDER);
    let tools = clients::check_python(root, &folder, &binary, |_| ())?;
    let mut pods = Command::new(tools.join("python"));
    pods.args(["-m", "pods", "--program"]).arg(binary).args(options.scenarios);
    // It takes the image and the chart from the package that makes releases.
    pods.current_dir(&folder).env("PYTHONPATH", "../dist");
    watch(pods, |_| ())
}
