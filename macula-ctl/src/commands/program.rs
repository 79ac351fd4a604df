//! The program that `serve` runs for each call, and the end of everything that it started.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Once;
use std::time::Duration;

use data_encoding::BASE64;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::lines::Lines;
use super::script::{self, is_executable};
use super::written::Written;
use crate::client::TRACE_VARIABLES;
use crate::error::{CliError, Kind};
use crate::process::is_group_running;
use crate::{cli, output};

/// Maximum number of bytes of a program's stderr that go into an error; the rest is dropped.
const STDERR_BYTES_MAX: usize = 4 * 1024;

/// How long output is waited for after a program's end: a `tee` that the script writes through ends later.
const LINGER: Duration = Duration::from_millis(250);

/// How long the program's children may take to end with it.
const LAST_STEPS: Duration = Duration::from_millis(20);

/// What a program is told about its call, in its environment.
pub(super) struct Caller {
    /// Node id.
    pub(super) id: String,
    pub(super) headers: BTreeMap<String, String>,
}

/// What is run for each call.
pub(super) struct Program {
    path: PathBuf,
    args: Vec<String>,
    /// The user is told once what becomes of the program's children.
    told_of_killed: Once,
}

impl Program {
    /// Checks at once that the program can be run, not only at the first call.
    pub(super) fn find(args: &cli::Serve) -> Result<Self, CliError> {
        let path = find(&args.exec, std::env::var_os("PATH").as_deref())?;
        if let Some(defect) = script::defect(&path) {
            return Err(CliError::new(Kind::Usage, format!("--exec {}: {defect}", args.exec.display())));
        }
        Ok(Self { path, args: args.args.clone(), told_of_killed: Once::new() })
    }

    /// Arguments on stdin, result on stdout; a failure is the program's stderr.
    ///
    /// The run is over when the program itself has ended. Whatever it started and left running is killed then, as it is when
    /// this future is dropped.
    ///
    /// With `parts`, each line of stdout goes there as soon as it is written, and nothing is left for the result. The program
    /// is held up while nobody takes them. What comes from `more` is written to stdin, a line each, after the arguments.
    pub(super) async fn run(
        &self,
        arguments: &str,
        caller: &Caller,
        parts: Option<mpsc::Sender<Vec<Vec<u8>>>>,
        more: Option<mpsc::Receiver<Vec<u8>>>,
    ) -> Result<Vec<u8>, String> {
        let arguments = BASE64.decode(arguments.as_bytes()).map_err(|error| error.to_string())?;
        let mut run = Run::start(self, caller).map_err(|error| {
            format!("{}: {}", self.path.display(), script::start_failure(&self.path, &error))
        })?;
        let (status, out, err) = run.exchange(&arguments, parts, more).await?;
        if run.processes.end().await {
            self.told_of_killed.call_once(|| {
                output::say(
                    "killed what the program left running. To keep a service running, start it with `setsid` and redirect its output",
                );
            });
        }
        let note = script::failure_note(&self.path, &self.args, status);
        let note = note.map(|note| format!(" ({note})")).unwrap_or_default();
        match String::from_utf8_lossy(&err).trim() {
            _ if status.success() => Ok(out),
            "" => Err(format!("{status}{note}")),
            text => Err(format!("{status}: {text}{note}")),
        }
    }
}

/// A process id as the system's calls take it.
pub(super) fn pid(id: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(id).ok()?)
}

/// A program in a process group of its own, which is killed when this is dropped: the program and all that it started.
pub(super) struct Processes(Option<Pid>);

impl Processes {
    /// `leader`: started with `process_group(0)`, and not waited for yet.
    pub(super) fn of(leader: &Child) -> Self {
        Self(leader.id().and_then(pid))
    }

    /// Sends all of them a signal. They may have ended just now.
    pub(super) fn tell(&self, signal: Signal) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, signal);
        }
    }

    /// Kills those that are left, and says whether there were any. One that is about to end, such as a `tee`, may do so.
    async fn end(&mut self) -> bool {
        let is_left = |group: &Pid| {
            test_kill_process_group(*group).is_ok() && is_group_running(group.as_raw_nonzero().get())
        };
        if self.0.as_ref().is_some_and(is_left) {
            sleep(LAST_STEPS).await;
        }
        let were_left = self.0.as_ref().is_some_and(is_left);
        self.tell(Signal::KILL);
        self.0 = None;
        were_left
    }

    /// Lets those go on that the program left running.
    pub(super) fn leave(mut self) {
        self.0 = None;
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        // A group that is empty already is what is wanted.
        self.tell(Signal::KILL);
    }
}

/// A running program, and the end of it when this is dropped.
struct Run {
    child: Child,
    processes: Processes,
}

impl Run {
    fn start(program: &Program, caller: &Caller) -> io::Result<Self> {
        let mut command = Command::new(&program.path);
        command.args(&program.args).env("MACULA_CALLER", &caller.id);
        // What the program does belongs to the trace of its call, not to that of `serve`.
        for (variable, header) in TRACE_VARIABLES {
            match caller.headers.get(header) {
                Some(value) => command.env(variable, value),
                None => command.env_remove(variable),
            };
        }
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            // The group is killed below; this has the program itself waited for.
            .kill_on_drop(true)
            .spawn()?;
        let processes = Processes::of(&child);
        Ok(Self { child, processes })
    }

    /// Feeds stdin and reads stdout and stderr at the same time, so that no pipe fills up and blocks the program.
    /// Ends when the program has, whatever is left to be written to it; and at once, in failure, when there is more than a
    /// result may hold.
    async fn exchange(
        &mut self,
        input: &[u8],
        parts: Option<mpsc::Sender<Vec<Vec<u8>>>>,
        more: Option<mpsc::Receiver<Vec<u8>>>,
    ) -> Result<(ExitStatus, Vec<u8>, Vec<u8>), String> {
        let mut stdin = self.child.stdin.take().expect("stdin is piped");
        let ended = CancellationToken::new();
        let stdout = Written::new(self.child.stdout.take().expect("stdout is piped"), &ended);
        let mut stderr = Written::new(self.child.stderr.take().expect("stderr is piped"), &ended);
        let feed = async {
            // A program that does not read its input closes the pipe: that is its right.
            let _ = feed(&mut stdin, input, more).await;
            drop(stdin);
            std::future::pending::<Infallible>().await
        };
        let read = async {
            match parts {
                Some(parts) => pass_on(stdout, parts).await.map(|()| Vec::new()),
                None => read_result(stdout).await,
            }
        };
        let closed = CancellationToken::new();
        let output = async {
            let both = tokio::try_join!(read, read_head(&mut stderr))?;
            closed.cancel();
            Ok::<_, String>(both)
        };
        let end = async {
            let status = self.child.wait().await.map_err(|error| error.to_string())?;
            let _ = timeout(LINGER, closed.cancelled()).await;
            ended.cancel();
            Ok::<_, String>(status)
        };
        let over = async { tokio::try_join!(end, output) };
        tokio::select! {
            never = feed => match never {},
            over = over => over.map(|(status, (out, err))| (status, out, err)),
        }
    }
}

/// Writes the arguments, and what follows them.
async fn feed(
    stdin: &mut (impl AsyncWriteExt + Unpin),
    input: &[u8],
    more: Option<mpsc::Receiver<Vec<u8>>>,
) -> io::Result<()> {
    stdin.write_all(input).await?;
    let Some(mut more) = more else { return Ok(()) };
    stdin.write_all(b"\n").await?;
    while let Some(mut line) = more.recv().await {
        line.push(b'\n');
        stdin.write_all(&line).await?;
        stdin.flush().await?;
    }
    Ok(())
}

/// Passes lines on as they come, until the end or until nobody takes them any more.
async fn pass_on(from: impl AsyncRead + Unpin, parts: mpsc::Sender<Vec<Vec<u8>>>) -> Result<(), String> {
    let mut from = Lines::new("the result", from);
    loop {
        let lines = from.next().await.map_err(|error| error.to_string())?;
        if lines.is_empty() {
            return Ok(());
        }
        parts.send(lines).await.map_err(|_| "the caller takes no more parts".to_owned())?;
    }
}

/// Reads to the end, or until it is too much. A line break at the end does not count: the node takes it off.
async fn read_result(from: impl AsyncReadExt + Unpin) -> Result<Vec<u8>, String> {
    let mut out = Vec::new();
    let mut from = from.take(macula::PAYLOAD_BYTES_MAX as u64 + 2);
    from.read_to_end(&mut out).await.map_err(|error| error.to_string())?;
    if out.strip_suffix(b"\n").unwrap_or(&out).len() > macula::PAYLOAD_BYTES_MAX {
        return Err(format!("the result has more than {} bytes", macula::PAYLOAD_BYTES_MAX));
    }
    Ok(out)
}

/// Reads to the end, keeping the first bytes only.
async fn read_head(from: &mut (impl AsyncReadExt + Unpin)) -> Result<Vec<u8>, String> {
    let mut head = Vec::new();
    let mut buffer = [0; 1024];
    loop {
        let read = from.read(&mut buffer).await.map_err(|error| error.to_string())?;
        if read == 0 {
            return Ok(head);
        }
        let room = STDERR_BYTES_MAX - head.len();
        head.extend_from_slice(&buffer[..read.min(room)]);
    }
}

/// The program that a shell would run: a name without a slash is looked for in PATH. Links are kept, as some programs go by the
/// name that they are called by.
fn find(given: &Path, search: Option<&OsStr>) -> Result<PathBuf, CliError> {
    let shown = given.display();
    let name = given.as_os_str();
    let wrong = |message: String, hint: String| CliError::usage(message, hint);
    if name.as_encoded_bytes().contains(&b'/') {
        let hint =
            || "--exec takes an executable file, such as ./add.sh, or the name of a program in PATH".into();
        let path = std::path::absolute(given).and_then(|path| path.metadata().map(|_| path));
        let path = path.map_err(|error| wrong(format!("--exec {shown}: {error}"), hint()))?;
        let refused = || wrong(format!("--exec {shown}: not an executable file (chmod +x?)"), hint());
        return is_executable(&path).then_some(path).ok_or_else(refused);
    }
    let found = script::locate(given, search);
    // An entry of PATH may be relative to where this runs now.
    found.and_then(|path| std::path::absolute(path).ok()).ok_or_else(|| {
        let hint = match given.is_file() {
            true => format!("`--exec ./{shown}` is the file in this directory"),
            false => "give the path of an executable file, such as ./add.sh".into(),
        };
        wrong(format!("--exec {shown}: no such program in PATH"), hint)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_as_a_shell_finds_it() {
        let search = Some(OsStr::new("/nowhere:/usr/bin:/bin"));
        let found = |given: &str| find(Path::new(given), search);
        assert!(found("sh").unwrap().ends_with("sh"));
        assert_eq!(found("/bin/sh").unwrap(), Path::new("/bin/sh"), "links are not followed");
        for (given, says, hint) in [
            // Beside the tests stands this package's manifest.
            ("Cargo.toml", "no such program in PATH", "--exec ./Cargo.toml"),
            ("no-such-program", "no such program in PATH", "./add.sh"),
            ("./Cargo.toml", "not an executable file", "./add.sh"),
            ("./missing", "No such file", "./add.sh"),
            ("", "no such program in PATH", "./add.sh"),
        ] {
            let refused = found(given).unwrap_err();
            assert!(refused.to_string().contains(says), "{given}: {refused}");
            assert!(refused.hint().is_some_and(|tried| tried.contains(hint)), "{given}: {refused:?}");
        }
    }
}
