//! The source and sink for NATS, with the official client's default settings.

use std::sync::Arc;

use async_nats::{Client, ConnectOptions, Request, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::protocol::text;
use crate::workload::{self, Api, Assignment, BATCH_MESSAGES, CERTIFICATE_FILE, Deliveries, Side, Workload};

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
        Side::Sink { drains } => sink(client, assignment.api, drains).await,
        Side::Source(workload) => source(client, assignment.api, workload).await,
    }
}

async fn sink(client: &'static Client, api: Api, drains: bool) -> Result<(), String> {
    let mut messages = client.subscribe(MESSAGES).await.map_err(text)?;
    let requests = client.subscribe(ECHO).await.map_err(text)?;
    tokio::spawn(echo(client, requests));
    let deliveries = Arc::<Deliveries>::default();
    let counting = async {
        if api == Api::Fastest {
            let mut batches = messages.ready_chunks(BATCH_MESSAGES);
            while let Some(batch) = batches.next().await {
                batch.iter().for_each(|message| deliveries.record(message.payload.len()));
            }
        } else {
            while let Some(message) = messages.next().await {
                deliveries.record(message.payload.len());
            }
        }
    };
    workload::sink(drains, &deliveries, counting).await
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

async fn source(client: &'static Client, api: Api, workload: Workload) -> Result<(), String> {
    let payload = Bytes::from(vec![7; workload.payload_bytes]);
    let request = payload.clone();
    let publish = async || match api {
        Api::Simplest => client.publish(MESSAGES, payload.clone()).await.map(|()| 1).map_err(text),
        Api::Fastest => tokio::spawn(publish_on_worker(client, payload.clone())).await.map_err(text)?,
    };
    let call = move || {
        let request = request.clone();
        async move {
            let reply = match api {
                Api::Simplest => client.request(ECHO, request).await,
                Api::Fastest => {
                    client.send_request(ECHO, Request::new().payload(request).timeout(None)).await
                }
            };
            reply.map(drop).map_err(text)
        }
    };
    workload::source(workload, publish, call).await
}

/// Publishes from a task, which can share a thread with the client's connection.
async fn publish_on_worker(client: &Client, payload: Bytes) -> Result<u64, String> {
    const MESSAGES_PER_TASK: u64 = 4_096;
    for _ in 0..MESSAGES_PER_TASK {
        client.publish(MESSAGES, payload.clone()).await.map_err(text)?;
    }
    Ok(MESSAGES_PER_TASK)
}
