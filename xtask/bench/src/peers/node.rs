//! Macula's source and sink, with default settings. The [program](crate::program) compiles this file too.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use macula::{Answer, Call, Node, Reply};

use crate::protocol::text;
use crate::workload::{self, Api, Assignment, BATCH_MESSAGES, Deliveries, Side, Workload};

const TOPIC: &str = "bench.messages";
const PROCEDURE: &str = "bench.echo";

#[tokio::main]
pub(crate) async fn run(assignment: &str) -> Result<(), String> {
    let assignment: Assignment = serde_json::from_str(assignment).map_err(text)?;
    let sink_addr = assignment.addr.to_string();
    match assignment.side {
        Side::Sink { drains } => {
            let node = Node::builder().listen(&sink_addr).start().await.map_err(text)?;
            sink(&node, assignment.api, drains).await
        }
        Side::Source(workload) => {
            let listen = SocketAddr::new(assignment.own_ip, 0).to_string();
            let node = Node::builder().listen(&listen).seed(&sink_addr).start().await.map_err(text)?;
            source(&node, assignment.api, workload).await
        }
    }
}

async fn sink(node: &Node, api: Api, drains: bool) -> Result<(), String> {
    let mut messages = node.subscribe(TOPIC).await.map_err(text)?;
    let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
    let _offer = node.register(PROCEDURE, echo).await.map_err(text)?;
    let deliveries = Arc::<Deliveries>::default();
    let counting = async {
        if api == Api::Fastest {
            let mut batch = Vec::new();
            while messages.recv_many(&mut batch, BATCH_MESSAGES).await > 0 {
                batch.drain(..).for_each(|message| deliveries.record(message.payload.len()));
            }
        } else {
            while let Some(message) = messages.recv().await {
                deliveries.record(message.payload.len());
            }
        }
    };
    workload::sink(drains, &deliveries, counting).await
}

async fn source(node: &Node, api: Api, workload: Workload) -> Result<(), String> {
    node.arrived().await;
    // An empty message is not counted. It completes the lookup of the subscribers.
    node.publish(TOPIC, Bytes::new()).await.map_err(text)?;
    let payload = Bytes::from(vec![7; workload.payload_bytes]);
    let request = payload.clone();
    if api == Api::Simplest {
        let publish = async || node.publish(TOPIC, payload.clone()).await.map(|_| 1).map_err(text);
        let node = node.clone();
        return workload::source(workload, publish, move || answered(node.call(PROCEDURE, request.clone())))
            .await;
    }
    let publisher = node.publisher(TOPIC).map_err(text)?.wait(workload.span);
    let caller = node.caller(PROCEDURE).map_err(text)?;
    let publish = async || {
        publisher.publish_many(std::iter::repeat_n(payload.clone(), BATCH_MESSAGES)).await.map_err(text)?;
        Ok(BATCH_MESSAGES as u64)
    };
    workload::source(workload, publish, move || answered(caller.call(request.clone()))).await
}

async fn answered(answer: Answer<Reply>) -> Result<(), String> {
    answer.await.map(drop).map_err(text)
}
