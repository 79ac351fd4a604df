//! The source and sink for NATS, with the official client's default settings.

use async_nats::{Client, ConnectOptions, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::protocol::text;
use crate::workload::{self, Assignment, CERTIFICATE_FILE, Side, Workload};

const MESSAGES: &str = "bench.messages";
const ECHO: &str = "bench.echo";

#[tokio::main]
pub(crate) async fn run(assignment: Assignment) -> Result<(), String> {
    let mut options = ConnectOptions::new();
    if let Some(dir) = &assignment.tls_dir {
        options = options.require_tls(true).add_root_certificates(dir.join(CERTIFICATE_FILE));
    }
    let client = options.connect(assignment.addr.to_string()).await.map_err(text)?;
    let client = Box::leak(Box::new(client));
    match assignment.side {
        Side::Sink { drains } => sink(client, drains).await,
        Side::Source(workload) => source(client, workload).await,
    }
}

async fn sink(client: &'static Client, drains: bool) -> Result<(), String> {
    let mut messages = client.subscribe(MESSAGES).await.map_err(text)?;
    let requests = client.subscribe(ECHO).await.map_err(text)?;
    tokio::spawn(echo(client, requests));
    workload::sink(drains, async || Some(messages.next().await?.payload.len())).await
}

async fn echo(client: &Client, mut requests: Subscriber) {
    while let Some(request) = requests.next().await {
        if let Some(inbox) = request.reply
            && let Err(error) = client.publish(inbox, request.payload).await
        {
            eprintln!("error: cannot reply: {error}");
        }
    }
}

async fn source(client: &'static Client, workload: Workload) -> Result<(), String> {
    let payload = Bytes::from(vec![7; workload.payload_bytes]);
    let request = payload.clone();
    let publish = async || client.publish(MESSAGES, payload.clone()).await.map_err(text);
    let call = move || {
        let request = request.clone();
        async move { client.request(ECHO, request).await.map(drop).map_err(text) }
    };
    workload::source(workload, publish, call).await
}
