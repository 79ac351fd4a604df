//! A NATS JetStream server that syncs every message, and a minimal client for it.

use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use macula_testkit::blocking::retry;
use macula_testkit::process::Process;
use macula_testkit::reserve_addr;
use serde_json::json;

use super::{IN_FLIGHT, PAYLOAD, RUN_TIME, TIMEOUT, TOPIC};
use crate::role::text;

pub(crate) const PROGRAM: &str = "nats-server";

struct Client {
    reader: BufReader<TcpStream>,
    writer: BufWriter<TcpStream>,
}

/// Returns the server's name and version, or `None` if it is not installed.
pub(crate) fn version() -> Option<String> {
    let output = Command::new(PROGRAM).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().replace(':', ""))
}

/// Starts a server in `dir`, and returns the number of messages that it acknowledges per second.
pub(super) fn acknowledged_rate(dir: &Path) -> Result<f64, String> {
    let addr = reserve_addr();
    let config = format!("listen: \"{addr}\"\njetstream {{ store_dir: nats, sync_interval: always }}\n");
    std::fs::write(dir.join("nats.conf"), config).map_err(text)?;
    let mut command = Command::new(PROGRAM);
    command.args(["--config", "nats.conf"]).current_dir(dir).stderr(Stdio::null());
    let _server = Process::spawn(&mut command).map_err(text)?;
    let stream = retry(TIMEOUT, || TcpStream::connect(addr))
        .map_err(|cause| format!("cannot connect to `{PROGRAM}`, which must be 2.10 or later: {cause}"))?;
    measure(stream).map_err(|cause| format!("{PROGRAM}: {cause}"))
}

fn measure(stream: TcpStream) -> io::Result<f64> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut client = Client { reader: BufReader::new(stream.try_clone()?), writer: BufWriter::new(stream) };
    client.writer.write_all(b"CONNECT {\"verbose\":false}\r\nSUB inbox 1\r\n")?;
    let definition = json!({"name": "bench", "subjects": [TOPIC], "storage": "file"});
    client.request("$JS.API.STREAM.CREATE.bench", definition.to_string().as_bytes())?;
    client.expect_reply("\"created\"")?;

    let started = Instant::now();
    for _ in 0..IN_FLIGHT {
        client.request(TOPIC, PAYLOAD)?;
    }
    let mut acknowledged = 0_u32;
    while started.elapsed() < RUN_TIME {
        client.expect_reply("\"seq\"")?;
        acknowledged += 1;
        client.request(TOPIC, PAYLOAD)?;
    }
    Ok(f64::from(acknowledged) / started.elapsed().as_secs_f64())
}

impl Client {
    fn request(&mut self, subject: &str, payload: &[u8]) -> io::Result<()> {
        write!(self.writer, "PUB {subject} inbox {}\r\n", payload.len())?;
        self.writer.write_all(payload)?;
        self.writer.write_all(b"\r\n")
    }

    /// Reads the next reply, which must contain `field` and no error.
    fn expect_reply(&mut self, field: &str) -> io::Result<()> {
        loop {
            match self.line()?.split_whitespace().next() {
                Some("MSG") => break,
                Some("PING") => self.writer.write_all(b"PONG\r\n")?,
                Some(_) => {}
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
        let reply = self.line()?;
        if reply.contains(field) && !reply.contains("\"error\"") {
            Ok(())
        } else {
            Err(io::Error::other(reply))
        }
    }

    /// Reads a line. Requests are flushed only before a read that may block, so that they share packets.
    fn line(&mut self) -> io::Result<String> {
        if self.reader.buffer().is_empty() {
            self.writer.flush()?;
        }
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        Ok(line)
    }
}
