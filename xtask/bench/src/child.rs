//! Benchmark child processes, which print one line when ready and their results as JSON.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use macula_testkit::process::Process;
use serde::de::DeserializeOwned;

/// A process that is controlled through its standard input and output. Killed on drop.
pub(crate) struct Child {
    process: Process,
    input: ChildStdin,
    lines: BufReader<ChildStdout>,
}

impl Child {
    /// Starts this executable with the arguments that select its role.
    pub(crate) fn start(arguments: &[String]) -> Result<Self, String> {
        let program =
            std::env::current_exe().map_err(|cause| format!("cannot find this executable: {cause}"))?;
        Self::spawn(Command::new(program).args(arguments))
    }

    pub(crate) fn spawn(command: &mut Command) -> Result<Self, String> {
        let program = command.get_program().to_owned();
        let failed = |cause: std::io::Error| format!("cannot start `{}`: {cause}", program.display());
        let mut process =
            Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())).map_err(failed)?;
        let (input, output) = process.take_pipes().map_err(failed)?;
        Ok(Self { process, input, lines: BufReader::new(output) })
    }

    pub(crate) fn id(&self) -> Option<u32> {
        self.process.id()
    }

    /// Reads the next line of output.
    pub(crate) fn line(&mut self) -> Result<String, String> {
        let mut line = String::new();
        match self.lines.read_line(&mut line) {
            Ok(0) => Err("a child process exited early; see its output above".into()),
            Ok(_) => Ok(line.trim().to_owned()),
            Err(cause) => Err(format!("cannot read from a child process: {cause}")),
        }
    }

    /// Signals the child to proceed to its next phase.
    pub(crate) fn go(&mut self) -> Result<(), String> {
        self.send("go")
    }

    /// Writes one line to the child's standard input.
    pub(crate) fn send(&mut self, line: &str) -> Result<(), String> {
        writeln!(self.input, "{line}").map_err(|cause| format!("cannot write to a child process: {cause}"))
    }

    /// Reads the next line and parses it as JSON.
    pub(crate) fn figures<F: DeserializeOwned>(&mut self) -> Result<F, String> {
        let line = self.line()?;
        serde_json::from_str(&line).map_err(|error| format!("cannot parse the result `{line}`: {error}"))
    }
}
