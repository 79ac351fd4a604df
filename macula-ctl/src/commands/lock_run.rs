//! `lock run`: runs a program only for as long as a lock is held.

use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use macula_console::api::LockEvent;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep_until};

use super::group_lookup::warn_of_other_group;
use super::messages::query;
use crate::client::{Client, Lines, await_with_notice};
use crate::error::{CliError, Kind};
use crate::signals::Signals;
use crate::sys::program::ProcessGroup;
use crate::sys::{script, signal};
use crate::{cli, output};

/// Time the program has to exit after a terminating signal before it is killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the program under the lock, passes it the fencing token, and kills it if the lock is lost.
pub(super) async fn run(client: &Client, args: cli::LockRun) -> Result<(), CliError> {
    let wait = if args.at_once { Some(Duration::ZERO) } else { args.wait };
    let wait = wait.map(|wait| format!("&wait_ms={}", wait.as_millis())).unwrap_or_default();
    let cli::LockRun { name, shared, scope, .. } = &args;
    let path = format!("/v1/locks/hold?name={}&shared={shared}{}{wait}", query(name), scope.query());
    // Check the program first, since acquiring the lock may take a long time.
    if let Some(program) = args.command.first()
        && let Some(defect) = script::defect(Path::new(program))
    {
        return Err(CliError::new(Kind::Usage, format!("{program}: {defect}")));
    }
    warn_of_other_group(client, scope).await?;
    // These are forwarded to the program.
    let mut signals = Signals::of(signal::FATAL)?;
    let mut events = client.lines(&path).await?;
    let others = format!("waiting for lock {name}: `macula_ctl lock list` shows who holds it");
    let first = tokio::select! {
        event = await_with_notice(client, Some(&others), events.next::<LockEvent>()) => event?.ok_or_else(CliError::stopped)?,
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

/// Completes when the lock is lost, or when the node does not renew it within `valid`. A hung node may have
/// lost the lock to another one. Returns an error if the node has exited.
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

/// The program running under the lock.
struct Program {
    name: String,
    child: Child,
    processes: ProcessGroup,
}

impl Program {
    fn start(command: &[String], token: &str) -> Result<Self, CliError> {
        let (name, arguments) = command.split_first().ok_or_else(|| {
            CliError::usage(
                "no program to run",
                "pass it after `--`, e.g. `macula_ctl lock run NAME -- ./job.sh`",
            )
        })?;
        let mut command = Command::new(script::spawned_as(Path::new(name)));
        command.args(arguments).env("MACULA_LOCK_TOKEN", token).kill_on_drop(true);
        let (child, processes) = ProcessGroup::spawn_in_foreground(&mut command).map_err(|error| {
            let cause = script::start_failure(Path::new(name), &error);
            CliError::usage(format!("{name}: {cause}"), "pass an executable program after `--`")
        })?;
        Ok(Self { name: name.clone(), child, processes })
    }

    /// Waits for the program to exit while forwarding signals. Kills it [`KILL_TIMEOUT`] after a terminating
    /// signal.
    async fn end(&mut self, signals: &mut Signals) -> Result<ExitStatus, CliError> {
        let mut until = None;
        loop {
            let grace_expired = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            let status = tokio::select! {
                status = self.child.wait() => status,
                signal = signals.next() => {
                    self.processes.forward(signal, &self.child);
                    if signal::is_request_to_exit(signal) {
                        until.get_or_insert_with(|| Instant::now() + KILL_TIMEOUT);
                    }
                    continue;
                }
                () = grace_expired => {
                    self.processes.kill();
                    let _ = self.child.start_kill();
                    self.child.wait().await
                }
            };
            // Background processes that outlive the program, such as services, do not need the lock.
            self.processes.leave();
            return status.map_err(|error| CliError::broken(format!("{}: {error}", self.name)));
        }
    }

    /// Kills the program and its process group, and returns its name.
    async fn kill(&mut self) -> &str {
        self.processes.kill();
        let _ = self.child.kill().await;
        &self.name
    }
}
