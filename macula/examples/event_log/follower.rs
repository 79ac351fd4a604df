//! The `follow` command, which streams events from an offset and resumes after a disconnect.

use std::error::Error;
use std::time::Duration;

use macula::payload::IntoPayload;
use macula::{CallRequest, Decode, Json, Node};

use crate::{Event, READ};

/// Timeout of each streaming call, after which a new call resumes the stream. It is shorter than the node's
/// one-hour limit for handlers.
const CALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Delay before calling the recorder again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) async fn follow(node: &Node, from: u64) -> Result<(), Box<dyn Error>> {
    let mut next = from;
    loop {
        if let Err(error) = read(node, &mut next).await {
            println!("(at {next}: {error})");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Prints events until the call ends, advancing `next` past each one.
async fn read(node: &Node, next: &mut u64) -> Result<(), Box<dyn Error>> {
    let (payload, content_type) = Json(*next).into_payload()?;
    let request = CallRequest::new(READ.parse()?)
        .realm(node.realm())
        .payload(payload)
        .content_type(content_type)
        .timeout(CALL_TIMEOUT);
    let mut events = node.call_stream(request).await?;
    while let Some(part) = events.next().await? {
        let Json(event) = part.decode::<Json<Event>>()?;
        if event.offset != *next {
            return Err(format!("expected event {next}, received event {}", event.offset).into());
        }
        *next += 1;
        println!("{} {} {}", event.offset, event.topic, sanitize(&event.text));
    }
    Ok(())
}

/// Replaces control characters, so that peers cannot inject terminal escape sequences.
fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}
