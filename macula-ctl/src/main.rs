//! `macula_ctl`: runs Macula nodes and controls running ones.
//!
//! [`cli`] parses the command line, and [`commands`] implements each command. `start` and `dev` run nodes
//! through [`daemon`]. Most other commands select a node with [`context`], call its admin API through
//! [`client`], and print the result with [`output`]. [`sys`] has all code that depends on the operating system.
//!
//! Both sides use the admin API of `macula-console`. This crate must not depend on protocol internals.

mod allocator;
mod cli;
mod client;
mod commands;
mod context;
mod daemon;
mod error;
mod group_wait;
mod input;
mod log_buffer;
mod logging;
mod output;
mod panics;
mod passphrase;
mod reexec;
mod scratch_dir;
mod service;
mod signals;
mod socket_discovery;
mod spelling;
mod stderr;
mod sys;
mod target;
mod terminal;

use std::process::ExitCode;

use macula_console::api;
use macula_proto::erase::boxed;

use crate::cli::{Cli, Command, LogArgs};
use crate::commands::{
    access, authz, bench, calls, check, clients, dev, durable, generate, groups, health, inspect, logs,
    manage, members, mesh, messages, remote, retained, serve, start, state, stop, survey,
};
use crate::error::CliError;

fn main() -> ExitCode {
    panics::explain_panics();
    macula::tasks::set_thread_upkeep(allocator::release_free_memory);
    let runtime = match macula::tasks::thread_runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::say(&format!("error: cannot start the async runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(async {
        let terminated = signals::terminated_early();
        let cli = Cli::read();
        output::set_format(cli.global.output);
        spelling::init(&cli);
        tokio::select! {
            outcome = run(cli) => outcome,
            // 128 + SIGTERM, as a shell would report it.
            () = terminated => std::process::exit(143),
        }
    });
    // Do not wait for a blocked stdin reader or a hung `serve` program.
    runtime.shutdown_background();
    #[cfg(feature = "otel")]
    logging::traces::end();
    // Drain the queue, so that the error message is not dropped.
    stderr::flush();
    let outcome = if reexec::is_requested() { restart(outcome) } else { outcome };
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::say(&service::with_installed_manual(&format!("error: {error}")));
            if let Some(hint) = error.hint() {
                output::say(&service::with_installed_manual(&format!("  try: {hint}")));
            }
            output::failed(&error);
            ExitCode::from(error.exit_code())
        }
    };
    stderr::flush();
    code
}

/// Starts the process again after a run that ended with `outcome`. Returns only if that fails.
fn restart(outcome: Result<(), CliError>) -> Result<(), CliError> {
    let has_run = outcome.is_ok();
    if let Err(error) = outcome {
        output::say(&format!("warning: {error}"));
        output::say("starting again, without the saved values that may have caused this");
        stderr::flush();
    }
    Err(CliError::io("cannot restart")(reexec::exec(has_run)))
}

async fn run(cli: Cli) -> Result<(), CliError> {
    let global = &cli.global;
    if let Some(at) = &global.at {
        return remote::run(at, cli.command).await;
    }
    if let Some(site) = &global.site {
        context::select_site(site);
    }
    let node = || boxed(context::client(global.node.as_deref()));
    match cli.command {
        Command::Start(args) => start::start(args).await,
        Command::Dev(args) => dev::dev(args).await,
        Command::Stop(args) => stop::stop(&args, global).await,
        Command::Restart => commands::restart::restart(&node().await?).await,
        Command::Status { name: Some(name) } => commands::sites::status(&node().await?, &name).await,
        Command::Status { name: None } => inspect::status(&node().await?).await,
        Command::Health(args) => health::health(&args, global).await,
        Command::Check(args) => check::check(&args, global).await,
        Command::Trace(command) => commands::trace::trace(&node().await?, command).await,
        Command::Members(args) => members::members(&node().await?, &args).await,
        Command::Peers => inspect::peers(&node().await?).await,
        Command::RoutingTable => inspect::list::<api::Bucket>(&node().await?, "/v1/routing-table").await,
        Command::Lookup(args) => inspect::lookup(&node().await?, &args).await,
        Command::Subscriptions => {
            inspect::list::<api::Subscription>(&node().await?, "/v1/subscriptions").await
        }
        Command::Trees => inspect::list::<api::Tree>(&node().await?, "/v1/trees").await,
        Command::Registrations => {
            inspect::list::<api::Registration>(&node().await?, "/v1/registrations").await
        }
        Command::Providers(args) => calls::providers(&node().await?, &args).await,
        Command::Survey(scope) => survey::survey(&node().await?, &scope).await,
        Command::Nodes => inspect::nodes().await,
        Command::Mesh(command) => mesh::mesh(global, command).await,
        Command::Invite(args) => mesh::invite(&node().await?, args).await,
        Command::Cert(command) => mesh::cert(&node().await?, command).await,
        Command::Join(args) => manage::join(&node().await?, &args.addr).await,
        Command::Leave => manage::leave(&node().await?).await,
        Command::Backup(args) => commands::backup::backup(global, &args).await,
        Command::Restore(args) => commands::restore::restore(global, args).await,
        Command::Resume { trust_clock } => commands::restore::resume(&node().await?, trust_clock).await,
        Command::Subscribe(args) => match &args.durable {
            Some(name) => durable::subscribe(&node().await?, &args, name).await,
            None => messages::subscribe(&node().await?, &args).await,
        },
        Command::Publish(args) => messages::publish(&node().await?, &args).await,
        Command::Retained(args) => retained::retained(&node().await?, &args).await,
        Command::Durable(command) => durable::durable(&node().await?, command).await,
        Command::Sites(args) => commands::sites::sites(&node().await?, args).await,
        Command::Fleet(command) => commands::fleet::fleet(global, command).await,
        Command::Forward(args) => commands::forward::forward(&node().await?, &args).await,
        Command::Ssh(args) => commands::sites::ssh(&node().await?, &args).await,
        Command::History(args) => commands::readings::print(&node().await?, args).await,
        Command::Outbox(args) => durable::outbox(&node().await?, args).await,
        Command::Call(args) => calls::call(&node().await?, &args).await,
        Command::Serve(args) => serve::serve(&node().await?, args).await,
        Command::Bench(command) => bench::bench(command, global).await,
        Command::Config(command) => commands::config::config(global, command).await,
        Command::Authz(command) => authz::authz(command, global).await,
        Command::Console(args) => access::console(&node().await?, &args).await,
        Command::Token(command) => access::token(&node().await?, command).await,
        Command::Clients(args) => clients::clients(&node().await?, args).await,
        Command::Links => clients::links(&node().await?).await,
        Command::User(command) => clients::user(global, command).await,
        Command::Import(command) => commands::import::import(command).await,
        Command::Plugin(command) => commands::plugin::plugin(global, command).await,
        Command::Seeds(command) => manage::seeds(&node().await?, &command).await,
        Command::Tags(command) => manage::tags(&node().await?, command).await,
        Command::Log(LogArgs { command: Some(command), .. }) => logs::log(&node().await?, command).await,
        Command::Log(LogArgs { level, .. }) => manage::log(&node().await?, level).await,
        Command::Raft(command) => groups::raft(&node().await?, command).await,
        Command::Election(command) => groups::election(&node().await?, command).await,
        Command::Lock(command) => groups::lock(&node().await?, command).await,
        Command::State(command) => state::state(&node().await?, command).await,
        Command::Top(args) => commands::top::top(&node().await?, &args).await,
        Command::Events(args) => commands::events::events(&node().await?, &args).await,
        Command::Logs(args) => commands::events::logs(&node().await?, &args).await,
        Command::Debug(cli::DebugCommand::Bundle { file }) => {
            commands::bundle::bundle(&node().await?, file.as_deref()).await
        }
        Command::Metrics(args) => health::metrics(&node().await?, &args).await,
        Command::Context(command) => manage::context(&command).await,
        Command::Completions { shell, line } if line.is_empty() => generate::completions(shell),
        Command::Completions { line, .. } => commands::sites::complete(&line).await,
        Command::Man { directory } => generate::man(&directory),
    }
}
