//! Macula's source and sink, with default settings and the calls that the README shows.

use std::net::SocketAddr;

use bytes::Bytes;
use macula::{Call, Node, Reply};

use crate::protocol::text;
use crate::role::discover_subscribers;
use crate::workload::{self, Assignment, Side, Workload};

const TOPIC: &str = "bench.messages";
const PROCEDURE: &str = "bench.echo";

#[tokio::main]
pub(crate) async fn run(assignment: &str) -> Result<(), String> {
    let assignment: Assignment = serde_json::from_str(assignment).map_err(text)?;
    let sink_addr = assignment.addr.to_string();
    match assignment.side {
        Side::Sink { drains } => {
            let node = Node::builder().listen(&sink_addr).start().await.map_err(text)?;
            sink(&node, drains).await
        }
        Side::Source(workload) => {
            let listen = SocketAddr::new(assignment.own_ip, 0).to_string();
            let node = Node::builder().listen(&listen).seed(&sink_addr).start().await.map_err(text)?;
            source(&node, workload).await
        }
    }
}

async fn sink(node: &Node, drains: bool) -> Result<(), String> {
    let mut messages = node.subscribe(TOPIC).await.map_err(text)?;
    let echo = |call: Call| async move { Ok(Reply::new(call.payload)) };
    let _offer = node.register(PROCEDURE, echo).await.map_err(text)?;
    workload::sink(drains, async || Some(messages.recv().await?.payload.len())).await
}

async fn source(node: &Node, workload: Workload) -> Result<(), String> {
    discover_subscribers(node, TOPIC, 1).await?;
    let payload = Bytes::from(vec![7; workload.payload_bytes]);
    let request = payload.clone();
    let publish = async || node.publish(TOPIC, payload.clone()).await.map(drop).map_err(text);
    let node = node.clone();
    let call = move || {
        let answer = node.call(PROCEDURE, request.clone());
        async move { answer.await.map(drop).map_err(text) }
    };
    workload::source(workload, publish, call).await
}
