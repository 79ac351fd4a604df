//! Runs the program of `serve` or `log consume` once, and cleans up its child processes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::path::{MAIN_SEPARATOR, Path, PathBuf, is_separator};
use std::process::{ExitStatus, Stdio};
use std::sync::Once;
use std::time::Duration;

use data_encoding::BASE64;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::lines::Lines;
use super::program_output::ProgramOutput;
use crate::client::TRACE_VARIABLES;
use crate::error::{CliError, Kind};
use crate::output;
use crate::sys::program::{DETACH_ADVICE, ProcessGroup, WRITES_CRLF};
use crate::sys::script::{self, EXAMPLE, NOT_EXECUTABLE, is_executable};

/// Maximum number of stderr bytes included in an error. The rest is discarded.
const STDERR_BYTES_MAX: usize = 4 * 1024;

/// Time to wait for output after the program exits, since a `tee` in a script exits slightly later.
const LINGER: Duration = Duration::from_millis(250);

/// Time that child processes get to exit before they are killed.
const EXIT_GRACE: Duration = Duration::from_millis(20);

/// Call metadata that is passed to the program in its environment.
pub(super) struct Caller {
    /// Node id.
    pub(super) id: String,
    pub(super) headers: BTreeMap<String, String>,
    /// Further environment variables.
    pub(super) variables: Vec<(&'static str, String)>,
}

/// The program that handles calls.
pub(super) struct Program {
    path: PathBuf,
    args: Vec<String>,
    /// Ensures that the note about killed child processes is printed only once.
    kill_notice: Once,
}

impl Program {
    /// Locates and checks the program, so that errors surface at startup instead of on the first call.
    pub(super) fn find(exec: &Path, args: &[String]) -> Result<Self, CliError> {
        let path = find(exec, std::env::var_os("PATH").as_deref())?;
        if let Some(defect) = script::defect(&path) {
            return Err(CliError::new(Kind::Usage, format!("--exec {}: {defect}", exec.display())));
        }
        Ok(Self { path, args: args.to_vec(), kill_notice: Once::new() })
    }

    /// Runs the program with `arguments` on stdin. Returns its stdout, or its exit status and stderr on
    /// failure.
    ///
    /// The run ends when the program itself exits. Remaining child processes are killed then, or when this
    /// future is dropped.
    ///
    /// With `parts`, each line of stdout is sent there immediately, with backpressure, and the result is
    /// empty. Parts received from `more` are written to stdin after the arguments, one per line.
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
        if run.kill_leftovers().await {
            self.kill_notice.call_once(|| {
                output::say(&format!(
                    "killed what the program left running. To keep a service running, {DETACH_ADVICE}"
                ));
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

/// A running program, which is killed when dropped.
struct Run {
    child: Child,
    processes: ProcessGroup,
    /// Whether processes were killed because they held the output open.
    has_killed: bool,
}

impl Run {
    fn start(program: &Program, caller: &Caller) -> io::Result<Self> {
        let mut command = Command::new(&program.path);
        command.args(&program.args).env("MACULA_CALLER", &caller.id).envs(caller.variables.iter().cloned());
        // Pass on the call's trace context instead of the one `serve` was started with.
        for (variable, header) in TRACE_VARIABLES {
            match caller.headers.get(header) {
                Some(value) => command.env(variable, value),
                None => command.env_remove(variable),
            };
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // `ProcessGroup` does the killing. This makes tokio reap the child.
        command.kill_on_drop(true);
        let (child, processes) = ProcessGroup::spawn(&mut command)?;
        Ok(Self { child, processes, has_killed: false })
    }

    /// Kills the remaining processes after a short grace period, and returns whether there were any.
    async fn kill_leftovers(&mut self) -> bool {
        if self.processes.is_running() {
            sleep(EXIT_GRACE).await;
        }
        let were_left = self.has_killed || self.processes.is_running();
        self.processes.kill();
        were_left
    }

    /// Writes stdin while reading stdout and stderr, so that no pipe fills up and blocks the program.
    /// Completes when the program exits, even with input left over, and fails early if the output is too
    /// large.
    async fn exchange(
        &mut self,
        input: &[u8],
        parts: Option<mpsc::Sender<Vec<Vec<u8>>>>,
        more: Option<mpsc::Receiver<Vec<u8>>>,
    ) -> Result<(ExitStatus, Vec<u8>, Vec<u8>), String> {
        let mut stdin = self.child.stdin.take().expect("stdin is piped");
        let ended = CancellationToken::new();
        let stdout = ProgramOutput::new(self.child.stdout.take().expect("stdout is piped"), &ended);
        let mut stderr = ProgramOutput::new(self.child.stderr.take().expect("stderr is piped"), &ended);
        let feed = async {
            // A program may close stdin without reading it, so write errors are ignored.
            let _ = feed(&mut stdin, input, more).await;
            drop(stdin);
            std::future::pending::<Infallible>().await
        };
        let read = async {
            match parts {
                Some(parts) => forward_lines(stdout, parts).await.map(|()| Vec::new()),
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
            if timeout(LINGER, closed.cancelled()).await.is_err() {
                self.has_killed = self.processes.end_output();
            }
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

/// Writes the arguments, followed by one line per request part.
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

/// Forwards lines to `parts` until end of input. Fails if the receiver is dropped.
async fn forward_lines(
    from: impl AsyncRead + Unpin,
    parts: mpsc::Sender<Vec<Vec<u8>>>,
) -> Result<(), String> {
    let mut from = Lines::new("the result", from);
    loop {
        let mut lines = from.next().await.map_err(|error| error.to_string())?;
        if lines.is_empty() {
            return Ok(());
        }
        for line in &mut lines {
            line.pop_if(|last| WRITES_CRLF && *last == b'\r');
        }
        parts.send(lines).await.map_err(|_| "the caller stopped reading parts".to_owned())?;
    }
}

/// Reads the result, up to the payload limit. A trailing newline does not count, since the node strips it.
async fn read_result(from: impl AsyncReadExt + Unpin) -> Result<Vec<u8>, String> {
    let mut out = Vec::new();
    let mut from = from.take(macula::pubsub::PAYLOAD_BYTES_MAX as u64 + 3);
    from.read_to_end(&mut out).await.map_err(|error| error.to_string())?;
    if WRITES_CRLF && out.ends_with(b"\r\n") {
        out.remove(out.len() - 2);
    }
    if out.strip_suffix(b"\n").unwrap_or(&out).len() > macula::pubsub::PAYLOAD_BYTES_MAX {
        return Err(format!("the result has more than {} bytes", macula::pubsub::PAYLOAD_BYTES_MAX));
    }
    Ok(out)
}

/// Drains a stream and returns its first [`STDERR_BYTES_MAX`] bytes.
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

/// Resolves a program like a shell does, searching `search` for names without a slash. Symbolic links are not
/// resolved, because some programs depend on the name they are called by.
fn find(given: &Path, search: Option<&OsStr>) -> Result<PathBuf, CliError> {
    let shown = given.display();
    let found = script::locate(given, search);
    let wrong = |message: String, hint: String| CliError::usage(message, hint);
    if given.to_string_lossy().contains(is_separator) {
        let hint = || {
            format!("--exec takes an executable file, such as {EXAMPLE}, or the name of a program in PATH")
        };
        let path = std::path::absolute(found.as_deref().unwrap_or(given))
            .and_then(|path| path.metadata().map(|_| path));
        let path = path.map_err(|error| wrong(format!("--exec {shown}: {error}"), hint()))?;
        let refused = || wrong(format!("--exec {shown}: {NOT_EXECUTABLE}"), hint());
        return is_executable(&path).then_some(path).ok_or_else(refused);
    }
    // PATH entries may be relative to the working directory.
    found.and_then(|path| std::path::absolute(path).ok()).ok_or_else(|| {
        let hint = match given.is_file() {
            true => format!("use `--exec .{MAIN_SEPARATOR}{shown}` for the file in this directory"),
            false => format!("pass the path of an executable file, such as {EXAMPLE}"),
        };
        wrong(format!("--exec {shown}: no such program in PATH"), hint)
    })
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_as_a_shell_finds_it() {
        let search = Some(OsStr::new("/nowhere:/usr/bin:/bin"));
        let found = |given: &str| find(Path::new(given), search);
        assert!(found("sh").unwrap().ends_with("sh"));
        assert_eq!(found("/bin/sh").unwrap(), Path::new("/bin/sh"), "links are not followed");
        for (given, says, hint) in [
            // Tests run in the package directory, which contains this file.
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
