//! A program that runs while a lock is held, and no longer.

use std::io::IsTerminal as _;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use macula_console::api::LockEvent;
use rustix::process::{Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, sleep_until};

use super::groups::warn_of_other_group;
use super::messages::query;
use super::program::{Processes, pid};
use super::script;
use crate::cli;
use crate::client::{Client, Lines};
use crate::error::{CliError, Kind};
use crate::signals::Signals;
use crate::{output, waiting};

/// Signals that would end this process, and can be handled: they go to the program.
const SIGNALS: [SignalKind; 7] = [
    SignalKind::interrupt(),
    SignalKind::terminate(),
    SignalKind::hangup(),
    SignalKind::quit(),
    SignalKind::alarm(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

/// How long a program may take to end after it was told to.
const END_MAX: Duration = Duration::from_secs(10);

/// Runs a program while the lock is held. It is told the fencing token, and stopped when the lock is lost.
pub(super) async fn run(client: &Client, args: cli::LockRun) -> Result<(), CliError> {
    let wait = if args.at_once { Some(Duration::ZERO) } else { args.wait };
    let wait = wait.map(|wait| format!("&wait_ms={}", wait.as_millis())).unwrap_or_default();
    let cli::LockRun { name, shared, place, .. } = &args;
    let path = format!("/v1/locks/hold?name={}&shared={shared}{}{wait}", query(name), place.query());
    // Before waiting for the lock, which may take long.
    if let Some(program) = args.command.first()
        && let Some(defect) = script::defect(Path::new(program))
    {
        return Err(CliError::new(Kind::Usage, format!("{program}: {defect}")));
    }
    warn_of_other_group(client, place).await?;
    let mut signals = Signals::of(SIGNALS)?;
    let mut events = client.lines(&path).await?;
    let others = format!("waiting for lock {name}: `macula_ctl lock list` shows who holds it");
    let first = tokio::select! {
        event = waiting::patiently(client, Some(&others), events.next::<LockEvent>()) => event?.ok_or_else(CliError::stopped)?,
        _ = signals.next() => return Err(CliError::new(Kind::Other, "stopped before the lock was held")),
    };
    let (token, valid) = match first {
        LockEvent::Held { token, valid_ms } => (token, Duration::from_millis(valid_ms)),
        LockEvent::Failed(error) => return Err(CliError::Node(error)),
        LockEvent::Lost => return Err(CliError::new(Kind::LockLost, "the lock was lost before it was held")),
    };
    let mut program = Program::start(&args.command, &token)?;
    output::leave_stdout();
    let ended = tokio::select! {
        ended = program.end(&mut signals) => ended?,
        lost = lost(&mut events, valid) => {
            let name = program.kill().await;
            return Err(match lost {
                Ok(()) => CliError::new(Kind::LockLost, format!("the lock was lost, so {name} was killed")),
                Err(error) => CliError::new(Kind::NodeLost, format!("the lock was lost with its node, so {name} was killed: {error}")),
            });
        }
    };
    if let Some(note) = script::failure_note(Path::new(&program.name), &args.command[1..], ended) {
        output::say(&format!("note: {note}"));
    }
    match ended.success() {
        true => Ok(()),
        false => Err(CliError::program(&program.name, ended)),
    }
}

/// Returns when the lock is lost, or the node was silent for as long as the lock was said to be `valid`: it may hang, and another
/// one have the lock. An error says that the node is gone.
async fn lost(events: &mut Lines, mut valid: Duration) -> Result<(), CliError> {
    while let Ok(event) = tokio::time::timeout(valid, events.next::<LockEvent>()).await {
        match event? {
            Some(LockEvent::Held { valid_ms, .. }) => valid = Duration::from_millis(valid_ms),
            Some(_) => return Ok(()),
            None => return Err(CliError::stopped()),
        }
    }
    Ok(())
}

/// The program, and all that it starts.
struct Program {
    name: String,
    child: Child,
    /// Where it is apart from this process. A group of its own could not read from the terminal, whose Ctrl-C reaches all processes
    /// anyway.
    processes: Option<Processes>,
}

impl Program {
    fn start(command: &[String], token: &str) -> Result<Self, CliError> {
        let (name, arguments) = command.split_first().ok_or_else(|| {
            CliError::usage(
                "no program to run",
                "give it after `--`, as in `macula_ctl lock run NAME -- ./job.sh`",
            )
        })?;
        let mut command = Command::new(name);
        command.args(arguments).env("MACULA_LOCK_TOKEN", token).kill_on_drop(true);
        let is_apart = !std::io::stdin().is_terminal();
        if is_apart {
            command.process_group(0);
        }
        let child = command.spawn().map_err(|error| {
            let cause = script::start_failure(Path::new(name), &error);
            CliError::usage(format!("{name}: {cause}"), "give a program that can be run after `--`")
        })?;
        let processes = is_apart.then(|| Processes::of(&child));
        Ok(Self { name: name.clone(), child, processes })
    }

    /// Waits for its end. Passes on the signals that come, and kills it if it goes on for [`END_MAX`] after one that should end it.
    async fn end(&mut self, signals: &mut Signals) -> Result<ExitStatus, CliError> {
        let mut until = None;
        loop {
            let patience_over = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            let status = tokio::select! {
                status = self.child.wait() => status,
                signal = signals.next() => {
                    let Some(signal) = Signal::from_named_raw(signal.as_raw_value()) else { continue };
                    self.pass_on(signal);
                    if !matches!(signal, Signal::USR1 | Signal::USR2) {
                        until.get_or_insert_with(|| Instant::now() + END_MAX);
                    }
                    continue;
                }
                () = patience_over => {
                    drop(self.processes.take());
                    let _ = self.child.start_kill();
                    self.child.wait().await
                }
            };
            // What it left running on purpose, such as a service, does not need the lock.
            self.processes.take().into_iter().for_each(Processes::leave);
            return status.map_err(|error| CliError::broken(format!("{}: {error}", self.name)));
        }
    }

    fn pass_on(&self, signal: Signal) {
        match (&self.processes, self.child.id().and_then(pid)) {
            (Some(processes), _) => processes.tell(signal),
            // The terminal tells it.
            (None, _) if matches!(signal, Signal::INT | Signal::QUIT) => {}
            // It may have ended just now.
            (None, Some(child)) => _ = kill_process(child, signal),
            (None, None) => {}
        }
    }

    /// Kills it with its process group, and returns its name.
    async fn kill(&mut self) -> &str {
        drop(self.processes.take());
        let _ = self.child.kill().await;
        &self.name
    }
}
