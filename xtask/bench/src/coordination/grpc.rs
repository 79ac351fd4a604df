//! A minimal etcd gRPC client. Like the official one, it keeps a connection to each member and sends requests
//! round-robin.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::client::SendRequest;
use http::Request;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{PAYLOAD_BYTES, WriteStats};
use crate::role::text;

/// Time for etcd to elect a leader.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Budget for buffered response frames.
const ANSWERS_BYTES: usize = 64 << 20;

/// A connection to one etcd member.
#[derive(Clone)]
struct Member {
    requests: SendRequest<Bytes>,
    authority: String,
}

/// Runs `clients` writers for `span`, each with one request in flight.
pub(crate) fn write(addrs: &[SocketAddr], clients: usize, span: Duration) -> Result<WriteStats, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(text)?;
    runtime.block_on(async {
        let mut members = Vec::new();
        for addr in addrs {
            members.push(timeout(TIMEOUT, connect(*addr)).await.map_err(text)??);
        }
        let mut tasks = JoinSet::new();
        let started = Instant::now();
        for client in 0..clients {
            let mut members = members.clone();
            let first = client % members.len();
            members.rotate_left(first);
            tasks.spawn(async move {
                let mut took = Vec::new();
                while started.elapsed() < span {
                    let sent = Instant::now();
                    let turn = took.len() % members.len();
                    members[turn].put(client).await?;
                    took.push(sent.elapsed());
                }
                Ok::<_, String>(took)
            });
        }
        let took = tasks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(WriteStats::of(&took.concat(), started.elapsed()))
    })
}

/// Connects to a member and retries until a put succeeds.
async fn connect(addr: SocketAddr) -> Result<Member, String> {
    loop {
        if let Ok(stream) = TcpStream::connect(addr).await {
            stream.set_nodelay(true).map_err(text)?;
            // Raise h2's flood protection, since this benchmark expects many small buffered responses.
            let mut http = h2::client::Builder::new();
            let http = http.data_frame_budget(ANSWERS_BYTES);
            let (requests, connection) = http.handshake(stream).await.map_err(text)?;
            tokio::spawn(connection);
            let mut member = Member { requests, authority: addr.to_string() };
            if member.put(0).await.is_ok() {
                return Ok(member);
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

impl Member {
    /// Writes the key that belongs to `client`.
    async fn put(&mut self, client: usize) -> Result<(), String> {
        let request = Request::post(format!("http://{}/etcdserverpb.KV/Put", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(text)?;
        std::future::poll_fn(|cx| self.requests.poll_ready(cx)).await.map_err(text)?;
        let (response, mut body) = self.requests.send_request(request, false).map_err(text)?;
        body.send_data(message(client), true).map_err(text)?;
        let mut answer = response.await.map_err(text)?.into_body();
        while let Some(data) = answer.data().await {
            let data = data.map_err(text)?;
            answer.flow_control().release_capacity(data.len()).map_err(text)?;
        }
        let trailers = answer.trailers().await.map_err(text)?;
        let status = trailers.and_then(|trailers| trailers.get("grpc-status").cloned());
        match status.as_ref().map(http::HeaderValue::as_bytes) {
            Some(b"0") => Ok(()),
            status => Err(format!("etcd refused a put: {status:?}")),
        }
    }
}

/// Encodes `PutRequest { key = 1, value = 2 }` with the five-byte gRPC prefix.
fn message(client: usize) -> Bytes {
    let key = format!("bench-{client:04}");
    let mut put = BytesMut::new();
    put.put_u8(0x0a);
    put.put_u8(key.len() as u8);
    put.put_slice(key.as_bytes());
    put.put_u8(0x12);
    // The value length as a two-byte varint.
    put.put_slice(&[0x80 | (PAYLOAD_BYTES & 0x7f) as u8, (PAYLOAD_BYTES >> 7) as u8]);
    put.put_bytes(7, PAYLOAD_BYTES);
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(put.len() as u32);
    framed.unsplit(put);
    framed.freeze()
}
