//! A blocking client for a node's admin API. It uses HTTP/1.0, so every response ends when its connection
//! closes.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::os::{self, AdminStream};

/// Timeout for requests that the node answers without contacting its peers.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const RESPONSE_BYTES_MAX: u64 = 1024 * 1024;

#[derive(Clone)]
pub(crate) struct Admin {
    socket: PathBuf,
}

/// A streaming response with one JSON document per line.
pub(crate) struct Lines {
    reader: BufReader<AdminStream>,
}

impl Admin {
    pub(crate) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }

    /// Returns the socket path, which `macula_ctl --node` accepts in place of a name.
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value, String> {
        self.request("GET", path, "", REQUEST_TIMEOUT)
    }

    /// Sends a request and parses the response. An error reported by the node has the form `code: message`.
    pub(crate) fn request(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<Value, String> {
        let mut reader = self.send(method, path, body, timeout)?;
        let ok = head(&mut reader)?;
        let mut text = String::new();
        reader.take(RESPONSE_BYTES_MAX).read_to_string(&mut text).map_err(|error| error.to_string())?;
        let answer: Value = serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))?;
        match ok {
            true => Ok(answer),
            false => {
                let text = |part: &str| answer["error"][part].as_str().unwrap_or("unknown").to_owned();
                Err(format!("{}: {}", text("code"), text("message")))
            }
        }
    }

    /// Opens a streaming response. `timeout` applies to each read of its body.
    pub(crate) fn lines(&self, path: &str, timeout: Duration) -> Result<Lines, String> {
        let mut reader = self.send("GET", path, "", timeout.max(REQUEST_TIMEOUT))?;
        if !head(&mut reader)? {
            return Err("refused".into());
        }
        reader.get_ref().set_read_timeout(Some(timeout)).map_err(|error| error.to_string())?;
        Ok(Lines { reader })
    }

    fn send(
        &self,
        method: &str,
        path: &str,
        body: &str,
        timeout: Duration,
    ) -> Result<BufReader<AdminStream>, String> {
        let failed = |error: std::io::Error| error.to_string();
        let mut stream = os::connect(&self.socket).map_err(failed)?;
        stream.set_read_timeout(Some(timeout)).map_err(failed)?;
        stream.set_write_timeout(Some(timeout)).map_err(failed)?;
        // Write the request in one call. The node may respond and close the connection without reading the
        // body, which would make a second write fail.
        let request = format!(
            "{method} {path} HTTP/1.0\r\nHost: node\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).map_err(failed)?;
        Ok(BufReader::new(stream))
    }
}

impl Lines {
    /// Reads and ignores the stream until it ends or times out.
    pub(crate) fn discard(mut self) {
        let _ = std::io::copy(&mut self.reader, &mut std::io::sink());
    }

    /// Reads the next document. Returns `Ok(None)` on a timeout and `Err` at the end of the stream.
    ///
    /// `line` holds a partially read line between calls.
    pub(crate) fn next(&mut self, line: &mut String) -> Result<Option<Value>, String> {
        match self.reader.read_line(line) {
            Ok(0) => Err("ended".into()),
            Ok(_) => {
                let document = serde_json::from_str(line).map_err(|error| format!("{error}: {line}"));
                line.clear();
                document.map(Some)
            }
            Err(error)
                if matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) =>
            {
                Ok(None)
            }
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Reads the response head and returns whether the status is 2xx.
fn head(reader: &mut BufReader<AdminStream>) -> Result<bool, String> {
    let mut ok = false;
    let mut first = true;
    loop {
        let mut line = String::new();
        let read = reader.take(16 * 1024).read_line(&mut line).map_err(|error| error.to_string())?;
        if read == 0 {
            return Err("no response".into());
        }
        if first {
            (ok, first) = (line.split(' ').nth(1).is_some_and(|status| status.starts_with('2')), false);
        }
        if line.trim().is_empty() {
            return Ok(ok);
        }
    }
}
