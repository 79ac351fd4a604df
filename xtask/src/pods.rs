//! `cargo xtask pods`: runs the pods of the Kubernetes chart and the Compose services in Linux namespaces,
//! and tests scaling, rolling updates and volume loss. The runner is implemented in Python, in `xtask/pods`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::watch;
use crate::{clients, web};

const FOLDER: &str = "xtask/pods";

/// Required programs that a base Linux system may lack.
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

/// Lints and tests the runner, then runs it. Requires root.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    web::need(&TOOLS.into_iter().filter(|tool| web::find(tool).is_none()).collect::<Vec<_>>())?;
    let binary = web::macula_ctl(root, options.binary)?;
    let folder = root.join(FOLDER);
    let tools = clients::check_python(root, &folder, &binary, |_| ())?;
    let mut pods = Command::new(tools.join("python"));
    pods.args(["-m", "pods", "--program"]).arg(binary).args(options.scenarios);
    // The runner imports the image and the chart from the `dist` package.
    pods.current_dir(&folder).env("PYTHONPATH", "../dist");
    watch(pods, |_| ())
}
