//! Development tasks, run as `cargo xtask <task>`. Plain `cargo xtask` lists them.

mod admin;
mod alone;
mod bare;
mod chaos;
mod ci;
mod clients;
mod command;
mod compat;
mod coverage;
mod cross;
mod dist;
mod figure;
mod film;
mod fuzz;
mod house;
mod installed;
mod internet;
mod machine;
mod machines;
mod mesh;
mod nat;
mod os;
mod plugins;
mod pods;
mod proof;
mod tally;
mod tidy;
mod toolchain;
mod tools;
mod web;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// The tasks under each heading of the help.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Everyday", &["test", "check", "ci", "tidy", "wire"]),
    ("Parts that are not written in Rust", &["web", "clients", "plugins"]),
    ("Faults and scale", &["sim", "chaos", "torture", "nat", "house", "proof", "fuzz"]),
    ("Measurements", &["bench", "coverage"]),
    ("Releases", &["compat", "cross", "alone", "installed", "dist", "bare", "machines", "pods", "film"]),
];

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Development tasks for Macula", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    task: Option<Task>,
}

#[derive(Subcommand)]
enum Task {
    /// Run the fast tests of every crate, which need only Rust and a C compiler
    Test,
    /// Run format, tidy, clippy and the tests that start few processes for the crates that have changed
    Check(ci::changed::Options),
    /// Run all required checks, including the tests of the console, the clients and the plugin SDKs
    Ci(ci::Options),
    /// Run the repository-specific lints: layering, file names, unbounded queues, sleeps in tests
    Tidy,
    /// Build each crate separately, with default and minimal features
    Alone,
    /// Build and run downstream projects that depend on Macula through git or its packages
    Installed,
    /// Fuzz every decoder and parser, guided by coverage
    Fuzz(fuzz::Options),
    /// Measure line coverage and list the uncovered lines
    Coverage(coverage::Options),
    /// Run the fault, load and scaling scenarios and compare the results with their targets
    Proof(proof::Options),
    /// Run nodes behind NATs and firewalls in Linux namespaces, and print the path of each pair
    Nat(nat::Options),
    /// Run deterministic simulations of meshes with thousands of nodes
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments of the simulator; see its `--help`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Benchmark publishing and calling between processes, with raw QUIC as the baseline
    #[command(disable_help_flag = true)]
    Bench {
        /// Arguments of the benchmark; see its `--help`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Kill, pause and restart node processes, and check that membership converges
    Chaos(chaos::Options),
    /// Check compatibility with the releases: API, commands, data, clients, and a mesh that is upgraded node
    /// by node
    Compat(compat::Options),
    /// Run an ARM node under qemu: in a native mesh, with MQTT and a plugin, and on the data of all releases
    Cross(cross::Options),
    /// Inject process, network, disk and clock faults, and verify the history of elections, locks, logs and MQTT sessions
    #[command(disable_help_flag = true)]
    Torture {
        /// Arguments of the torture test; see its `--help`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Lint and type-check the web console, and test it in a browser against real nodes
    Web(web::Options),
    /// Lint, type-check and test the JavaScript and Python client libraries
    Clients(clients::Options),
    /// Lint, test and build the plugin SDKs, examples and project templates, and run the modules on a node
    Plugins(plugins::Options),
    /// Simulate a home with 50 MQTT devices and two web pages, inject faults, and check the delivery
    /// guarantees
    House(house::Options),
    /// Build the release artifacts: executables, archives, Debian, Python and npm packages, an image, crates
    Dist(dist::Options),
    /// Test each installation method on a fresh Debian system
    Bare(bare::Options),
    /// Follow the manual on Debian machines that run the package under systemd, with reboots. Needs root
    Machines(machines::Options),
    /// Run the Kubernetes chart's pods in Linux namespaces and test scaling, rolling updates and volume loss
    Pods(pods::Options),
    /// Record the first five minutes of the guide as an animation
    Film(film::Options),
    /// Regenerate the wire message code after changing a `.proto` file
    Wire,
}

fn main() -> ExitCode {
    let root = command::workspace_root();
    let outcome = match Arguments::from_arg_matches(&grouped_command().get_matches())
        .unwrap_or_else(|error| error.exit())
        .task
    {
        None => list_tasks(),
        Some(Task::Test) => ci::test(&root),
        Some(Task::Check(options)) => ci::changed::run(&root, &options),
        Some(Task::Ci(options)) => ci::run(&root, &options),
        Some(Task::Tidy) => tidy::run(&root),
        Some(Task::Alone) => alone::run(&root),
        Some(Task::Installed) => installed::run(&root),
        Some(Task::Fuzz(options)) => fuzz::run(&root, options),
        Some(Task::Coverage(options)) => coverage::run(&root, options),
        Some(Task::Proof(options)) => proof::run(&root, options),
        Some(Task::Nat(options)) => nat::run(&root, options),
        Some(Task::Sim { arguments }) => tools::run(&root, "release", "macula-sim", &arguments),
        Some(Task::Bench { arguments }) => tools::run(&root, "dist", "macula-bench", &arguments),
        Some(Task::Chaos(options)) => chaos::run(&root, options),
        Some(Task::Compat(options)) => compat::run(&root, options),
        Some(Task::Cross(options)) => cross::run(&root, options),
        Some(Task::Torture { arguments }) => tools::run(&root, "release", "macula-torture", &arguments),
        Some(Task::Web(options)) => web::run(&root, options),
        Some(Task::Clients(options)) => clients::run(&root, options),
        Some(Task::Plugins(options)) => plugins::run(&root, options),
        Some(Task::House(options)) => house::run(&root, options),
        Some(Task::Dist(options)) => dist::run(&root, options),
        Some(Task::Bare(options)) => bare::run(&root, options),
        Some(Task::Machines(options)) => machines::run(&root, options),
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

/// Returns the command line, whose help lists the tasks by [group](GROUPS).
fn grouped_command() -> clap::Command {
    let command = Arguments::command();
    let mut help = "{about}\n\nUsage: cargo xtask <TASK> [--help]\n".to_owned();
    for (heading, names) in GROUPS {
        help += &format!("\n{heading}:\n");
        for task in names.iter().filter_map(|name| command.find_subcommand(name)) {
            help += &format!("  {:10} {}\n", task.get_name(), task.get_about().cloned().unwrap_or_default());
        }
    }
    command.help_template(help)
}

fn list_tasks() -> Result<(), String> {
    grouped_command().print_help().map_err(|cause| format!("cannot print the task list: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_task_is_in_one_group() {
        let command = Arguments::command();
        let mut tasks: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        tasks.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, tasks);
    }

    #[test]
    fn documented_tasks_exist() {
        let root = command::workspace_root();
        for page in
            ["README.md", "ARCHITECTURE.md", "docs/internals/development.md", "docs/reference/performance.md"]
        {
            let text = std::fs::read_to_string(root.join(page)).expect("the page exists");
            let code = text.lines().flat_map(|line| line.split('`'));
            for task in code.filter(|code| code.starts_with("cargo xtask ")) {
                let parsed = Arguments::try_parse_from(task.split_whitespace().skip(1));
                assert!(parsed.is_ok(), "{page}: `{task}`");
            }
        }
    }
}
