//! The project's development tasks: `cargo xtask <task>`; `cargo xtask` alone lists them.
//!
//! ```text
//!   main ──► ci ──► command ──► tally      one step after the other, then one line that counts
//!      ├───► alone                         each crate by itself
//!      ├───► installed                     programs outside of this repository
//!      ├───► tidy ► lines, layers, …       rules that no other tool checks
//!      ├───► chaos ──► process, admin      real nodes that are killed, paused, restarted
//!      ├───► compat ─► process, admin      programs, data and meshes of all releases keep working
//!      ├───► web                           the console in a real browser
//!      ├───► clients ► web                 the client libraries for JavaScript and Python
//!      ├───► house ──► clients             devices and web pages while nodes are killed
//!      ├───► proof ──► chaos, process      chaos and load scenarios beside their targets; growth
//!      ├───► coverage, fuzz                which lines the tests run; decoders under libFuzzer
//!      ├───► dist, bare, pods              what people install, tried on a bare Debian and as pods
//!      ├───► film                          the guide's first minutes, as an animation
//!      └───► tools                         sim, bench, torture, and the wire code
//! ```

mod admin;
mod alone;
mod bare;
mod chaos;
mod ci;
mod clients;
mod command;
mod compat;
mod coverage;
mod dist;
mod film;
mod fuzz;
mod house;
mod installed;
mod pods;
mod process;
mod proof;
mod tally;
mod tidy;
mod tools;
mod web;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "The project's own tasks", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    task: Option<Task>,
}

#[derive(Subcommand)]
enum Task {
    /// Run everything that a change must pass: format, tidy, clippy, check, tests, web, clients, doctests, docs
    Ci {
        /// Continue after a failed step, and report all failures at the end
        #[arg(long)]
        keep_going: bool,
    },
    /// Check rules of this repository that no other tool checks: layers, names, unbounded queues, tests that sleep
    Tidy,
    /// Build each crate by itself, also with fewer features
    Alone,
    /// Build and run programs that depend on this repository by git, and on its packages
    Installed,
    /// Fuzz every decoder and parser, guided by coverage
    Fuzz(fuzz::Options),
    /// Measure which lines the tests run, and name those that they do not
    Coverage(coverage::Options),
    /// Run the chaos and load scenarios, and draw what ten times the usual size costs
    Proof(proof::Options),
    /// Simulate meshes of thousands of nodes, each run decided by its seed
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments of the simulator; see its `--help`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Measure publishing and calling between processes, compared with raw QUIC in the same run
    #[command(disable_help_flag = true)]
    Bench {
        /// Arguments of the benchmark; see its `--help`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Kill, pause and restart real nodes; the remaining ones must agree on who is alive
    Chaos(chaos::Options),
    /// Check compatibility with the releases: API, commands, data, clients, and a mesh that is upgraded node by node
    Compat(compat::Options),
    /// Kill, pause and cut off real nodes, break their disks and clocks, and check all that their elections, locks and
    /// logs did
    #[command(disable_help_flag = true)]
    Torture {
        /// Arguments of the torture; see its `--help`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Check the web console: linter, types, and each page in a real browser, with real nodes
    Web(web::Options),
    /// Check the client libraries for JavaScript and Python: linters, types, and tests with real nodes
    Clients(clients::Options),
    /// Live in a house of 50 MQTT devices and two web pages whose nodes are killed in turn, and account for every message
    House(house::Options),
    /// Make all that a release consists of: programs, archives, packages for Debian, Python and npm, an image, crates
    Dist(dist::Options),
    /// Install a release in several ways on a bare Debian, and start a mesh there
    Bare(bare::Options),
    /// Run the pods of the Kubernetes chart as processes in namespaces: scale them, roll them, lose a volume
    Pods(pods::Options),
    /// Record the first five minutes of the guide as an animation
    Film(film::Options),
    /// Generate the code of the wire messages again, after a change to a `.proto` file
    Wire,
}

fn main() -> ExitCode {
    let root = command::workspace_root();
    let outcome = match Arguments::parse().task {
        None => list_tasks(),
        Some(Task::Ci { keep_going }) => ci::run(&root, keep_going),
        Some(Task::Tidy) => tidy::run(&root),
        Some(Task::Alone) => alone::run(&root),
        Some(Task::Installed) => installed::run(&root),
        Some(Task::Fuzz(options)) => fuzz::run(&root, options),
        Some(Task::Coverage(options)) => coverage::run(&root, options),
        Some(Task::Proof(options)) => proof::run(&root, options),
        Some(Task::Sim { arguments }) => tools::run(&root, "release", "macula-sim", &arguments),
        Some(Task::Bench { arguments }) => tools::run(&root, "dist", "macula-bench", &arguments),
        Some(Task::Chaos(options)) => chaos::run(&root, options),
        Some(Task::Compat(options)) => compat::run(&root, options),
        Some(Task::Torture { arguments }) => tools::run(&root, "release", "macula-torture", &arguments),
        Some(Task::Web(options)) => web::run(&root, options),
        Some(Task::Clients(options)) => clients::run(&root, options),
        Some(Task::House(options)) => house::run(&root, options),
        Some(Task::Dist(options)) => dist::run(&root, options),
        Some(Task::Bare(options)) => bare::run(&root, options),
        Some(Task::Pods(options)) => pods::run(&root, options),
        Some(Task::Film(options)) => film::run(&root, options),
        Some(Task::Wire) => tools::wire(&root),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("error: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn list_tasks() -> Result<(), String> {
    Arguments::command().print_help().map_err(|cause| format!("the list cannot be printed: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_name_tasks_that_exist() {
        let root = command::workspace_root();
        for page in ["README.md", "ARCHITECTURE.md", "docs/DEVELOPMENT.md", "docs/PERFORMANCE.md"] {
            let text = std::fs::read_to_string(root.join(page)).expect("the page is there");
            let code = text.lines().flat_map(|line| line.split('`'));
            for task in code.filter(|code| code.starts_with("cargo xtask ")) {
                let parsed = Arguments::try_parse_from(task.split_whitespace().skip(1));
                assert!(parsed.is_ok(), "{page}: `{task}`");
            }
        }
    }
}
