//! A minimal HTTP/1.1 client.

use std::net::SocketAddr;

use macula_testkit::in_time;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::Gateway;

impl Gateway {
    /// Sends a request, where `line` is like `GET /path`, and reads the whole response.
    pub(super) async fn ask(&self, line: &str, headers: &[&str], body: &[u8]) -> Reply {
        in_time("a response", ask(self.addr, line, headers, body)).await
    }
}

/// An HTTP response.
pub(super) struct Reply {
    pub(super) status: u16,
    /// Status line and headers, in lower case.
    pub(super) head: String,
    pub(super) body: Vec<u8>,
}

impl Reply {
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut fields = self.head.lines().filter_map(|line| line.split_once(": "));
        fields.find(|(found, _)| *found == name).map(|(_, value)| value)
    }
}

/// Sends a request and returns the connection, for responses that may never end.
pub(super) async fn begin(addr: SocketAddr, line: &str, headers: &[&str], body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let host = if headers.iter().any(|header| header.starts_with("host:")) {
        String::new()
    } else {
        format!("host: {addr}\r\n")
    };
    let extra: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let head = format!("{line} HTTP/1.1\r\n{host}{extra}content-length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    // The gateway may reject the request and close before reading the body.
    let _ = stream.write_all(body).await;
    stream
}

async fn ask(addr: SocketAddr, line: &str, headers: &[&str], body: &[u8]) -> Reply {
    let headers = [headers, &["connection: close"]].concat();
    let mut stream = begin(addr, line, &headers, body).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    let end =
        answer.windows(4).position(|four| four == b"\r\n\r\n").expect("the response has a header section");
    let head = String::from_utf8(answer[..end].to_vec()).unwrap().to_lowercase();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Reply { status, head, body: answer.split_off(end + 4) }
}

/// Reads up to and including `text`, leaving later bytes in the stream.
pub(super) async fn read_until(stream: &mut TcpStream, text: &str) -> String {
    let mut read = Vec::new();
    let reading = async {
        while !read.ends_with(text.as_bytes()) {
            let next = stream.read_u8().await;
            read.push(
                next.unwrap_or_else(|_| panic!("the stream ended early: {}", String::from_utf8_lossy(&read))),
            );
        }
    };
    in_time(text, reading).await;
    String::from_utf8(read).unwrap()
}
