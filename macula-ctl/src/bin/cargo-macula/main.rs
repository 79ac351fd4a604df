//! `cargo macula`: begins programs that have a node of their own, and runs them.
//!
//! ```text
//!   new ──► template, crates      a project that compiles at once
//!   start, console ──► run        the program of the current directory
//! ```

mod crates;
mod run;
mod template;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

/// cargo passes the name of its subcommand on.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
enum Cargo {
    Macula(Macula),
}

/// Begin and run programs with a Macula node of their own
#[derive(Args)]
#[command(version, disable_help_subcommand = true)]
struct Macula {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a project: a node, a procedure, a subscription, and a test of two nodes
    New(New),
    /// Build the program in the current directory, and run it in the background
    Start(Run),
    /// Build the program in the current directory, and run it in the foreground
    Console(Run),
}

#[derive(Args)]
struct New {
    /// Directory to create; its last part is the project's name
    path: PathBuf,
    /// Begin with one of the examples instead: arcade, chat_room, event_log, kv_store, service_mesh, whiteboard
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Directory of Macula's source code [default: the one that this command was built from]
    #[arg(long, value_name = "DIR")]
    source: Option<PathBuf>,
}

#[derive(Args)]
struct Run {
    /// Build with optimizations
    #[arg(long)]
    release: bool,
    /// Arguments of the program
    #[arg(last = true)]
    arguments: Vec<String>,
}

fn main() -> ExitCode {
    let Cargo::Macula(Macula { command }) = Cargo::parse();
    let outcome = match command {
        Command::New(New { path, template, source }) => crates::Source::find(source)
            .and_then(|source| template::create(&path, template.as_deref(), &source)),
        Command::Start(Run { release, arguments }) => run::in_background(release, &arguments),
        Command::Console(Run { release, arguments }) => run::in_foreground(release, &arguments),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("error: {problem}");
            ExitCode::FAILURE
        }
    }
}
