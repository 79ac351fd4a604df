//! `cargo xtask film`: records the first commands of the guide as an animated SVG.

mod picture;

use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io, thread};

use macula_testkit::blocking::retry;
use macula_testkit::process::Process;
use picture::Line;

use crate::web;

const PAGE: &str = "docs/start/rust-program.md";
const FILM: &str = "docs/images/first-minutes.svg";

/// Heading at which the recording ends.
const END: &str = "\n## Configure a node\n";

/// Seed port used in the guide. It must be free, or the recorded nodes would join an unrelated mesh.
const PORT: u16 = 4000;

/// Time for a command to exit or to print its Ctrl-C hint.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Time for the other terminals to print their reaction to a command.
const SETTLING: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Use this `macula_ctl` [default: build it]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Records the animation and overwrites the one in the guide.
pub(crate) fn run(root: &Path, options: Options) -> Result<(), String> {
    let binary = web::macula_ctl(root, options.binary)?;
    let page = fs::read_to_string(root.join(PAGE)).map_err(|cause| format!("{PAGE}: {cause}"))?;
    UdpSocket::bind(("0.0.0.0", PORT)).map_err(|cause| format!("the film needs UDP port {PORT}: {cause}"))?;
    let home = env::temp_dir().join(format!("macula-film-{}", std::process::id()));
    fs::create_dir(&home).map_err(|cause| format!("{}: {cause}", home.display()))?;
    let film = record(&commands(&page), &binary, &home);
    // Leftover temporary files are harmless.
    let _ = fs::remove_dir_all(&home);
    let film = film.map_err(|cause| format!("{PAGE}: {cause}"))?;
    fs::write(root.join(FILM), &film).map_err(|cause| format!("{FILM}: {cause}"))?;
    println!("film: wrote {FILM}, {} bytes", film.len());
    Ok(())
}

fn commands(page: &str) -> Vec<&str> {
    let filmed = page.split(END).next().unwrap_or_default();
    let blocks = filmed.split("\n```").filter_map(|block| block.strip_prefix("console\n"));
    blocks.flat_map(str::lines).filter_map(|line| line.strip_prefix("$ ")).collect()
}

fn record(commands: &[&str], binary: &Path, home: &Path) -> io::Result<String> {
    crate::os::symlink(binary, home.join("macula_ctl"))?;
    let mut terminals: Vec<Terminal> = Vec::new();
    for (step, command) in commands.iter().enumerate() {
        terminals.push(Terminal::open(command, step, home)?);
        thread::sleep(SETTLING);
        terminals.iter_mut().try_for_each(|terminal| terminal.read(step, home))?;
    }
    let mut running = Vec::new();
    let mut shell = Vec::new();
    for terminal in &mut terminals {
        let lines = std::mem::take(&mut terminal.lines);
        match terminal.has_ended()? {
            true => shell.extend(lines),
            false => running.push(lines),
        }
    }
    Ok(picture::draw(&running, &shell))
}

/// A command and its output. Dropping it kills the process.
struct Terminal {
    command: String,
    process: Process,
    output: PathBuf,
    /// The command line, followed by the output.
    lines: Vec<Line>,
}

impl Terminal {
    /// Runs a command and waits until it exits or prints its Ctrl-C hint.
    fn open(command: &str, step: usize, home: &Path) -> io::Result<Self> {
        let output = home.join(format!("terminal-{step}"));
        let file = File::create(&output)?;
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("PATH=\"$HOME:$PATH\"; exec {command}")]).current_dir(home);
        shell.env_clear().env("HOME", home).env("PATH", env::var_os("PATH").unwrap_or_default());
        let process = Process::spawn(shell.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file))?;
        let lines = vec![Line { text: format!("$ {command}"), step, is_typed: true }];
        let mut terminal = Self { command: command.into(), process, output, lines };
        // An error stops the polling too, and is reported by the check below.
        let _ = retry(TIMEOUT, || if matches!(terminal.is_ready(), Ok(false)) { Err(()) } else { Ok(()) });
        if !terminal.is_ready()? {
            return Err(terminal.failure("timed out"));
        }
        Ok(terminal)
    }

    fn is_ready(&mut self) -> io::Result<bool> {
        Ok(self.has_ended()? || fs::read_to_string(&self.output)?.contains("Ctrl-C"))
    }

    /// Returns whether the command has exited, or an error if it failed.
    fn has_ended(&mut self) -> io::Result<bool> {
        match self.process.try_wait()? {
            Some(status) if !status.success() => Err(self.failure("failed")),
            status => Ok(status.is_some()),
        }
    }

    fn failure(&self, what: &str) -> io::Error {
        let text = fs::read_to_string(&self.output).unwrap_or_default();
        io::Error::other(format!("`{}` {what}: {}", self.command, text.trim()))
    }

    /// Collects new output lines and attributes them to `step`.
    fn read(&mut self, step: usize, home: &Path) -> io::Result<()> {
        let text = fs::read_to_string(&self.output)?.replace(&*home.to_string_lossy(), "~");
        let new = text.lines().skip(self.lines.len() - 1);
        self.lines.extend(new.map(|text| Line { text: text.into(), step, is_typed: false }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::workspace_root;

    #[test]
    fn animation_matches_the_guide() {
        let [page, film] = [PAGE, FILM].map(|file| fs::read_to_string(workspace_root().join(file)).unwrap());
        let mut written: Vec<String> = commands(&page).into_iter().map(picture::escaped).collect();
        let mut filmed: Vec<&str> =
            film.split(">$ ").skip(1).filter_map(|rest| rest.split('<').next()).collect();
        written.sort_unstable();
        filmed.sort_unstable();
        assert!(page.contains(END) && !written.is_empty());
        assert_eq!(filmed, written, "run `cargo xtask film`");
    }
}
