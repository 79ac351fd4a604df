//! The source and sink for Zenoh: two peers with a direct connection, and otherwise default settings.

use serde_json::json;
use zenoh::bytes::ZBytes;
use zenoh::handlers::FifoChannelHandler;
use zenoh::query::{Query, Queryable};
use zenoh::{Config, Session};

use crate::protocol::text;
use crate::workload::{self, Assignment, CERTIFICATE_FILE, KEY_FILE, Side, Workload};

const MESSAGES: &str = "bench/messages";
const ECHO: &str = "bench/echo";

#[tokio::main]
pub(crate) async fn run(assignment: Assignment) -> Result<(), String> {
    let session = zenoh::open(config(&assignment)?).await.map_err(text)?;
    match assignment.side {
        Side::Sink { drains } => sink(&session, drains).await,
        Side::Source(workload) => source(Box::leak(Box::new(session)), workload).await,
    }
}

fn config(assignment: &Assignment) -> Result<Config, String> {
    // By default, a peer listens on every interface and scouts by multicast.
    let mut config = json!({
        "mode": "peer",
        "listen": {"endpoints": []},
        "scouting": {"multicast": {"enabled": false}},
    });
    let protocol = if assignment.tls_dir.is_some() { "quic" } else { "tcp" };
    let section = match assignment.side {
        Side::Sink { .. } => "listen",
        Side::Source(_) => "connect",
    };
    config[section]["endpoints"] = json!([format!("{protocol}/{}", assignment.addr)]);
    if let Some(dir) = &assignment.tls_dir {
        config["transport"]["link"]["tls"] = json!({
            "root_ca_certificate": dir.join(CERTIFICATE_FILE),
            "listen_certificate": dir.join(CERTIFICATE_FILE),
            "listen_private_key": dir.join(KEY_FILE),
        });
    }
    Config::from_json5(&config.to_string()).map_err(text)
}

async fn sink(session: &Session, drains: bool) -> Result<(), String> {
    let messages = session.declare_subscriber(MESSAGES).await.map_err(text)?;
    let queries = session.declare_queryable(ECHO).await.map_err(text)?;
    tokio::spawn(echo(queries));
    workload::sink(drains, async || Some(messages.recv_async().await.ok()?.payload().len())).await
}

async fn echo(queries: Queryable<FifoChannelHandler<Query>>) {
    while let Ok(query) = queries.recv_async().await {
        let payload = query.payload().cloned().unwrap_or_default();
        if let Err(error) = query.reply(ECHO, payload).await {
            eprintln!("error: cannot reply: {error}");
        }
    }
}

async fn source(session: &'static Session, workload: Workload) -> Result<(), String> {
    let payload = ZBytes::from(vec![7_u8; workload.payload_bytes]);
    let request = payload.clone();
    let publish = async || session.put(MESSAGES, payload.clone()).await.map_err(text);
    workload::source(workload, publish, move || call(session, request.clone())).await
}

async fn call(session: &Session, request: ZBytes) -> Result<(), String> {
    let replies = session.get(ECHO).payload(request).await.map_err(text)?;
    let reply = replies.recv_async().await.map_err(text)?;
    reply.into_result().map(drop).map_err(text)
}
