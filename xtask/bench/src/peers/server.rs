//! A NATS server with default settings.

use std::io::{self, BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use macula_testkit::process::{Process, cpu_time, status_kib};

use super::network::Host;
use crate::durable::nats::PROGRAM;
use crate::protocol::text;
use crate::workload::{CERTIFICATE_FILE, KEY_FILE};

/// A running server, which is killed on drop.
pub(super) struct Server(Process);

impl Server {
    /// Starts a server on `host`, and waits until it accepts clients.
    pub(super) fn start(host: &Host, addr: SocketAddr, tls_dir: Option<&Path>) -> Result<Self, String> {
        let mut command = host.command(PROGRAM);
        command.args(["--addr", &addr.ip().to_string(), "--port", &addr.port().to_string()]);
        if let Some(dir) = tls_dir {
            command.args(["--tls", "--tlscert"]).arg(dir.join(CERTIFICATE_FILE));
            command.arg("--tlskey").arg(dir.join(KEY_FILE));
        }
        let mut process = Process::spawn(command.stderr(Stdio::piped())).map_err(text)?;
        let mut log = BufReader::new(process.take_stderr().map_err(text)?);
        let mut logged = String::new();
        while !logged.contains("Server is ready") {
            if log.read_line(&mut logged).map_err(text)? == 0 {
                return Err(format!("`{PROGRAM}` exited: {}", logged.lines().last().unwrap_or_default()));
            }
        }
        // A full or closed pipe would stop the server.
        std::thread::spawn(move || io::copy(&mut log, &mut io::sink()));
        Ok(Self(process))
    }

    pub(super) fn cpu(&self) -> Duration {
        self.0.id().and_then(cpu_time).unwrap_or_default()
    }

    /// Returns the peak resident memory.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.0.id().and_then(|pid| status_kib(pid, "VmHWM:")).unwrap_or(0) * 1024
    }
}
