//! Nodes whose gateways speak HTTP, and a plain client.

use std::net::SocketAddr;
use std::time::Duration;

use macula::Node;
use macula_gateway::WithGateway as _;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long anything may take before it counts as hung.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// A node with a gateway.
pub(super) struct Site {
    pub(super) node: Node,
    pub(super) addr: SocketAddr,
}

impl Site {
    pub(super) async fn start(settings: &[(&str, &str)]) -> Self {
        let builder = Node::builder().listen("127.0.0.1:0").set("gateway.http", "0");
        let builder = settings.iter().fold(builder, |builder, (key, value)| builder.set(key, *value));
        let node = builder.gateway().start().await.unwrap();
        let addr = node.doors().unwrap().open()[0].addr;
        Self { node, addr }
    }

    /// Two of one mesh.
    pub(super) async fn two() -> [Self; 2] {
        let a = Self::start(&[]).await;
        let b = Self::start(&[]).await;
        b.node.join(&a.node.listen_addrs()[0].to_string()).await.unwrap();
        [a, b]
    }

    /// Sends a request, `GET /path`, and reads the answer to its end.
    pub(super) async fn ask(&self, line: &str, headers: &[&str], body: &[u8]) -> Reply {
        timeout(PATIENCE, ask(self.addr, line, headers, body)).await.expect("it is answered")
    }
}

/// What came back.
pub(super) struct Reply {
    pub(super) status: u16,
    /// In small letters.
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

/// Begins a request whose answer may have no end.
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
    // Who is refused at once may be gone before the body.
    let _ = stream.write_all(body).await;
    stream
}

async fn ask(addr: SocketAddr, line: &str, headers: &[&str], body: &[u8]) -> Reply {
    let headers = [headers, &["connection: close"]].concat();
    let mut stream = begin(addr, line, &headers, body).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n").expect("there is a head");
    let head = String::from_utf8(answer[..end].to_vec()).unwrap().to_lowercase();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Reply { status, head, body: answer.split_off(end + 4) }
}

/// Reads until a text has come, and not further: what follows is for the next one who reads.
pub(super) async fn read_until(stream: &mut TcpStream, text: &str) -> String {
    let mut read = Vec::new();
    let reading = async {
        while !read.ends_with(text.as_bytes()) {
            let next = stream.read_u8().await;
            read.push(next.unwrap_or_else(|_| panic!("it ended: {}", String::from_utf8_lossy(&read))));
        }
    };
    timeout(PATIENCE, reading).await.unwrap_or_else(|_| panic!("no {text}"));
    String::from_utf8(read).unwrap()
}
