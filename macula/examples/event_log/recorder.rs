//! The recorder, which appends published events to the log and streams them to followers.

use std::error::Error;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use macula::pubsub::{LagPolicy, SubscribeOptions};
use macula::rpc::RegisterOptions;
use macula::{Call, Decode, HandlerError, Json, Message, Node, Reply};
use tokio::sync::watch;

use crate::file::{Cursor, LogFile};
use crate::{ID_HEADER, READ};

/// Maximum number of concurrent followers. Further calls are rejected as overloaded.
const FOLLOWERS_MAX: u32 = 64;

/// Maximum number of events per read from the file.
const BATCH: usize = 256;

/// The log file, and a channel that notifies followers of its length.
struct Log {
    file: Mutex<LogFile>,
    length: watch::Sender<u64>,
}

pub(crate) async fn record(node: &Node, topics: &str, path: &Path) -> Result<(), Box<dyn Error>> {
    let file = LogFile::open(path)?;
    println!("{} holds {} events", path.display(), file.next());
    let (length, _) = watch::channel(file.next());
    let log = Arc::new(Log { file: Mutex::new(file), length });
    let to_read = log.clone();
    let options = RegisterOptions {
        concurrency_max: FOLLOWERS_MAX,
        description: format!("{topics} from any offset"),
        ..RegisterOptions::default()
    };
    let read = move |call: Call| {
        let log = to_read.clone();
        async move { log.read(call).await }
    };
    let _registration = node.register_in(node.realm(), READ, options, read).await?;
    // Apply backpressure instead of dropping events. A publisher that waits too long gets a timeout.
    let subscribe = SubscribeOptions { lag: LagPolicy::Wait, ..SubscribeOptions::default() };
    let mut events = node.subscribe_in(node.realm(), topics, subscribe).await?;
    println!("recording {topics}");
    while let Some(message) = events.recv().await {
        log.append(message).await?;
    }
    Ok(())
}

impl Log {
    /// Appends an event to the log. The message is acknowledged when it is dropped, which happens after the
    /// write.
    async fn append(self: &Arc<Self>, mut message: Message) -> Result<(), Box<dyn Error>> {
        let (Ok(text), Some(id)) = (message.text(), id(&message)) else {
            message.decline();
            println!("declined an event on {}: expected text and an id header", message.topic);
            return Ok(());
        };
        let log = self.clone();
        let topic = message.topic.clone();
        let written =
            tokio::task::spawn_blocking(move || log.file().append(topic.as_str(), &id, text)).await?;
        match written {
            Ok(Some(event)) => {
                self.length.send_replace(event.offset + 1);
                println!("stored event {}: {}", event.offset, event.topic);
            }
            Ok(None) => println!("ignored a duplicate: {}", message.topic),
            Err(error) => {
                message.decline();
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Streams stored events from the requested offset and then new ones, until the follower disconnects or
    /// the call times out. Sending waits for a slow follower, so its backlog stays on disk.
    async fn read(self: Arc<Self>, call: Call) -> Result<Reply, HandlerError> {
        let Json(from) = call.decode::<Json<u64>>()?;
        let mut cursor = Cursor::new(from);
        let mut length = self.length.subscribe();
        loop {
            // Mark the length as seen before reading, so that `changed` reports any later append.
            length.borrow_and_update();
            let extent = self.file().extent();
            let (read, events) = tokio::task::spawn_blocking(move || {
                let events = cursor.read(&extent, BATCH);
                (cursor, events)
            })
            .await?;
            cursor = read;
            let events = events?;
            let is_end = events.is_empty();
            for event in events {
                call.progress(macula::reply(Json(event))?).await?;
            }
            if is_end {
                length.changed().await?;
            }
        }
    }

    fn file(&self) -> MutexGuard<'_, LogFile> {
        // Poisoning is harmless, because `append` only counts an event after writing it.
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn id(message: &Message) -> Option<String> {
    let id = message.headers.get(ID_HEADER)?;
    String::from_utf8(id.to_vec()).ok()
}
