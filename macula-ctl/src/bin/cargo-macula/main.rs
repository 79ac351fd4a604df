//! `cargo macula`: creates and runs projects that embed a Macula node.

mod crates;
mod run;
mod sys;
mod template;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

/// Top-level parser. Cargo passes the subcommand name as the first argument.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
enum Cargo {
    Macula(Macula),
}

/// Create and run programs that embed a Macula node
#[derive(Args)]
#[command(version, disable_help_subcommand = true)]
struct Macula {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a project with a node, a procedure, a subscription and a two-node test
    New(New),
    /// Build the project in the current directory and run it in the background
    Start(Run),
    /// Build the project in the current directory and run it in the foreground
    Console(Run),
}

#[derive(Args)]
struct New {
    /// Directory to create; its last component is the project name
    path: PathBuf,
    /// Start from an example: arcade, chat_room, event_log, kv_store, service_mesh, whiteboard
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Macula source directory [default: the one this command was built from]
    #[arg(long, value_name = "DIR")]
    source: Option<PathBuf>,
}

#[derive(Args)]
struct Run {
    /// Build with optimizations
    #[arg(long)]
    release: bool,
    /// Arguments passed to the program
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
