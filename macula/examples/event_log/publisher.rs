//! The `publish` command, which retries each event until a recorder has it on disk.

use std::error::Error;
use std::time::Duration;

use macula::{Node, Publish};

use crate::typed::stdin_lines;
use crate::{ID_HEADER, READ};

/// Time to wait for an acknowledgement before retrying.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before retrying an event that was not stored.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) async fn publish(node: &Node, topic: &str) -> Result<(), Box<dyn Error>> {
    // The node id changes at every start, which makes event ids unique across runs.
    let me = node.node_id();
    let mut number = 0_u64;
    let mut lines = stdin_lines();
    while let Some(line) = lines.recv().await {
        publish_until_stored(node, topic, &format!("{me}/{number}"), &line).await?;
        println!("published {number}");
        number += 1;
    }
    Ok(())
}

/// Publishes an event until a recorder acknowledges it. The recorder discards duplicates by `id`.
async fn publish_until_stored(node: &Node, topic: &str, id: &str, text: &str) -> Result<(), Box<dyn Error>> {
    let mut is_reported = false;
    loop {
        let event = Publish::new(topic, text.to_owned())?.header(ID_HEADER, id.to_owned()).wait(ACK_TIMEOUT);
        let acks = node.publish_acknowledged(event, ACK_TIMEOUT).await?;
        // The topic may have other subscribers, but only a recorder's acknowledgement counts.
        let recorders = node.operator().providers(READ).await?;
        if recorders.iter().any(|recorder| acks.taken.contains(&recorder.contact.id)) {
            return Ok(());
        }
        if !is_reported {
            println!("waiting for a recorder");
            is_reported = true;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
