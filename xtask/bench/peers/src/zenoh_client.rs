//! The source and sink for Zenoh: two peers with a direct connection, and otherwise default settings.

use std::sync::Arc;

use serde_json::json;
use zenoh::bytes::ZBytes;
use zenoh::handlers::FifoChannelHandler;
use zenoh::qos::CongestionControl;
use zenoh::query::{Query, Queryable};
use zenoh::{Config, Session, Wait as _};

use crate::protocol::text;
use crate::workload::{self, Api, Assignment, CERTIFICATE_FILE, Deliveries, KEY_FILE, Side, Workload};

const MESSAGES: &str = "bench/messages";
const ECHO: &str = "bench/echo";

#[tokio::main]
pub(crate) async fn run(assignment: Assignment) -> Result<(), String> {
    let session = zenoh::open(config(&assignment)?).await.map_err(text)?;
    let session = Box::leak(Box::new(session));
    match (assignment.side, assignment.api) {
        (Side::Sink { drains }, Api::Simplest) => sink(session, drains).await,
        (Side::Sink { drains }, Api::Fastest) => callback_sink(session, drains).await,
        (Side::Source(workload), Api::Simplest) => source(session, workload).await,
        (Side::Source(workload), Api::Fastest) => declared_source(session, workload).await,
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
    let deliveries = Arc::<Deliveries>::default();
    let counting = async {
        while let Ok(sample) = messages.recv_async().await {
            deliveries.record(sample.payload().len());
        }
    };
    workload::sink(drains, &deliveries, counting).await
}

async fn callback_sink(session: &Session, drains: bool) -> Result<(), String> {
    let deliveries = Arc::<Deliveries>::default();
    let counted = deliveries.clone();
    let messages =
        session.declare_subscriber(MESSAGES).callback(move |sample| counted.record(sample.payload().len()));
    messages.background().await.map_err(text)?;
    let queries = session.declare_queryable(ECHO).callback(|query| {
        if let Err(error) = query.reply(ECHO, query.payload().cloned().unwrap_or_default()).wait() {
            eprintln!("error: cannot reply: {error}");
        }
    });
    queries.background().await.map_err(text)?;
    workload::sink(drains, &deliveries, std::future::pending()).await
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
    let publish = async || session.put(MESSAGES, payload.clone()).await.map(|()| 1).map_err(text);
    workload::source(workload, publish, move || call(session, request.clone())).await
}

async fn call(session: &Session, request: ZBytes) -> Result<(), String> {
    let replies = session.get(ECHO).payload(request).await.map_err(text)?;
    let reply = replies.recv_async().await.map_err(text)?;
    reply.into_result().map(drop).map_err(text)
}

async fn declared_source(session: &'static Session, workload: Workload) -> Result<(), String> {
    let payload = ZBytes::from(vec![7_u8; workload.payload_bytes]);
    let request = payload.clone();
    let publisher = session
        .declare_publisher(MESSAGES)
        .congestion_control(CongestionControl::Block)
        .await
        .map_err(text)?;
    let querier = &*Box::leak(Box::new(session.declare_querier(ECHO).await.map_err(text)?));
    let publish = async || publisher.put(payload.clone()).await.map(|()| 1).map_err(text);
    let call = move || {
        let request = request.clone();
        async move {
            let replies = querier.get().payload(request).await.map_err(text)?;
            replies.recv_async().await.map_err(text)?.into_result().map(drop).map_err(text)
        }
    };
    workload::source(workload, publish, call).await
}
