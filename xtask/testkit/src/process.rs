//! Child processes that can be paused, killed and restarted.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::time::Duration;

use crate::blocking::retry;

/// The unit of CPU time in `/proc`: `USER_HZ` is 100.
pub const TICK: Duration = Duration::from_millis(10);

/// A restartable child process that is killed and reaped on drop.
///
/// The default value is not running and has no log file. Methods that act on the child fail while it is not
/// running.
#[derive(Debug, Default)]
pub struct Process {
    child: Option<Child>,
    log: Option<PathBuf>,
}

impl Process {
    /// Starts `command` without a log file.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let mut process = Self::default();
        process.start(command)?;
        Ok(process)
    }

    /// Creates a process that is not running yet. The standard error of every run is appended to `log`.
    pub fn with_log(log: PathBuf) -> Self {
        Self { child: None, log: Some(log) }
    }

    /// Starts `command`, after killing the previous run if there is one.
    pub fn start(&mut self, command: &mut Command) -> io::Result<()> {
        if self.child.is_some() {
            self.kill()?;
        }
        if let Some(log) = &self.log {
            command.stderr(File::options().create(true).append(true).open(log)?);
        }
        self.child = Some(command.spawn()?);
        Ok(())
    }

    /// Takes the child's standard input and output, which must both be piped.
    pub fn take_pipes(&mut self) -> io::Result<(ChildStdin, ChildStdout)> {
        let child = self.child()?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        pipes.ok_or_else(|| io::Error::other("standard input and output are not piped"))
    }

    /// Takes the child's standard output, which must be piped.
    pub fn take_stdout(&mut self) -> io::Result<ChildStdout> {
        self.child()?.stdout.take().ok_or_else(|| io::Error::other("standard output is not piped"))
    }

    /// Takes the child's standard error, which must be piped.
    pub fn take_stderr(&mut self) -> io::Result<ChildStderr> {
        self.child()?.stderr.take().ok_or_else(|| io::Error::other("standard error is not piped"))
    }

    /// Returns the process id of the current run.
    pub fn id(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the exit status if the child has exited.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child()?.try_wait()
    }

    /// Waits for the child to exit and reaps it. Fails if it is still running after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<ExitStatus> {
        let still_running = || io::Error::other(format!("still running after {timeout:?}"));
        let status = retry(timeout, || self.try_wait()?.ok_or_else(still_running))?;
        self.child = None;
        Ok(status)
    }

    /// Sends SIGKILL and reaps the child. Returns its own exit status if it had already exited.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        let child = self.child()?;
        child.kill()?;
        let status = child.wait()?;
        self.child = None;
        Ok(status)
    }

    /// Sends SIGTERM and reaps the child. Fails if it is still running after `timeout`.
    pub fn terminate(&mut self, timeout: Duration) -> io::Result<ExitStatus> {
        self.signal("TERM")?;
        self.wait(timeout)
    }

    /// Sends SIGSTOP.
    pub fn pause(&mut self) -> io::Result<()> {
        self.signal("STOP")
    }

    /// Sends SIGCONT.
    pub fn resume(&mut self) -> io::Result<()> {
        self.signal("CONT")
    }

    /// Returns whether Linux reports the child as stopped.
    pub fn is_paused(&self) -> bool {
        self.id().and_then(|pid| status_field(pid, "State:")).is_some_and(|state| state.starts_with('T'))
    }

    fn signal(&mut self, name: &str) -> io::Result<()> {
        if self.try_wait()?.is_some() {
            // The child is reaped, so its id may already belong to another process.
            return Err(io::Error::other(format!("cannot send SIG{name}: the process has exited")));
        }
        send_signal(name, self.child()?.id())
    }

    fn child(&mut self) -> io::Result<&mut Child> {
        self.child.as_mut().ok_or_else(|| io::Error::other("the process is not running"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails if the process is not running.
        let _ = self.kill();
    }
}

/// Sends a signal, named without its `SIG` prefix, to the process `pid`.
pub fn send_signal(name: &str, pid: u32) -> io::Result<()> {
    // The standard library only sends SIGKILL. Unlike `/bin/kill`, the shell builtin is always installed.
    let status = Command::new("sh").args(["-c", &format!("kill -s {name} {pid}")]).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("cannot send SIG{name}"))) }
}

/// Returns the user and system time of all threads of the process `pid`, in multiples of [`TICK`].
pub fn cpu_time(pid: u32) -> Option<Duration> {
    // Fields 14 and 15 in proc_pid_stat(5). Field 2 may contain spaces and ends with `)`.
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.skip(11).take(2).map(|ticks| Some(TICK * ticks.parse::<u32>().ok()?)).sum()
}

/// Reads a size in KiB, such as `VmRSS:`, from `/proc/PID/status`.
pub fn status_kib(pid: u32, field: &str) -> Option<u64> {
    status_field(pid, field)?.trim_end_matches(" kB").parse().ok()
}

fn status_field(pid: u32, field: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix(field)).map(|value| value.trim().to_owned())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Read as _;
    use std::os::unix::process::ExitStatusExt as _;
    use std::path::Path;
    use std::process::Stdio;

    use super::*;
    use crate::TIMEOUT;
    use crate::blocking::wait_until;

    /// Returns a command that logs a line, prints a byte and then blocks on its input.
    fn blocking_command() -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "echo started >&2; echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        command
    }

    #[test]
    fn signals_reach_the_child() {
        let mut process = Process::spawn(blocking_command().stderr(Stdio::null())).unwrap();
        process.pause().unwrap();
        wait_until("the process is paused", || process.is_paused());
        process.resume().unwrap();
        wait_until("the process has resumed", || !process.is_paused());
        assert_eq!(process.terminate(TIMEOUT).unwrap().signal(), Some(15));
        assert!(process.id().is_none() && process.kill().is_err());
    }

    #[test]
    fn restart_and_drop_reap_the_child_and_keep_the_log() {
        let log = std::env::temp_dir().join(format!("macula-testkit-{}.log", std::process::id()));
        let mut process = Process::with_log(log.clone());
        let runs = [(); 2].map(|()| {
            process.start(&mut blocking_command()).unwrap();
            let (input, mut output) = process.take_pipes().unwrap();
            output.read_exact(&mut [0]).unwrap();
            (process.id().unwrap(), input)
        });
        drop(process);
        assert!(runs.iter().all(|(pid, _)| !Path::new(&format!("/proc/{pid}")).exists()));
        assert_eq!(fs::read_to_string(&log).unwrap(), "started\nstarted\n");
        fs::remove_file(log).unwrap();
    }
}
