//! `GET /v1/live`: streams live views to the web console.
//!
//! One task per view polls the node and shares the rows with all browser tabs. Each tab gets the difference
//! from the rows that it last received, so a slow tab skips intermediate states instead of building up a
//! queue. A slow view, such as one that needs a group without a majority, does not delay the others.
//!
//! The views are defined in [`views`].

mod history;
mod realm;
mod source;
mod topics;
mod view;
mod views;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::select_all;
use macula::WeakNode;
use macula_http::{Operation, Received};
use macula_proto::sort::CollectTree as _;
use tokio::time::{Instant, sleep_until};

use self::source::Watched;
use crate::answer::{Events, LineSender, send_keep_alive};
use crate::api::{LiveEvent, LiveViews};
use crate::failure::Failure;
use crate::fields::now_ms;
use crate::input::Input;
use crate::request::Request;
use crate::web;

pub(crate) use self::source::Sources;

/// Idle time after which a keep-alive comment is sent.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of views per stream.
const VIEWS_MAX: usize = 16;

/// Maximum number of buffered events per client. Further changes are computed only when there is room.
const BUFFERED_EVENTS_MAX: usize = 2;

/// The views that a client requests, one per `view` parameter.
pub(crate) struct Views(BTreeSet<String>);

impl Input for Views {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let params: Vec<(String, String)> = request.query()?;
        let views: BTreeSet<_> =
            params.into_iter().filter(|(name, _)| name == "view").map(|(_, view)| view).collect_tree();
        if views.is_empty() || views.len() > VIEWS_MAX {
            let why = format!("ask for 1 to {VIEWS_MAX} views, as in ?view=members&view=node");
            return Err(Failure::invalid(why));
        }
        Ok(Self(views))
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<LiveViews>();
    }
}

pub(crate) async fn live(request: Request, Views(views): Views) -> Result<Events<LiveEvent>, Failure> {
    let sources = &request.shared.sources;
    sources.history.begin(&request.shared.node);
    let node = request.shared.node.clone();
    let views = views.into_iter().map(|view| sources.watch(view, &node, views::named)).collect();
    request.stream(BUFFERED_EVENTS_MAX, |events| follow(node, views, events)).map(Events)
}

/// Streams changes until the client disconnects or the node is dropped. Holds only a weak reference to the
/// node.
async fn follow(node: WeakNode, mut views: Vec<Watched>, events: LineSender<LiveEvent>) -> Option<()> {
    let id = node.upgrade()?.node_id().to_string();
    send(&events, &LiveEvent::Hello { node: id, web: web::hash().to_owned(), at_ms: now_ms() }).await?;
    let mut sent = Instant::now();
    loop {
        node.upgrade()?;
        for view in &mut views {
            for change in view.changes() {
                send(&events, &change).await?;
                sent = Instant::now();
            }
        }
        tokio::select! {
            _ = select_all(views.iter_mut().map(|view| Box::pin(view.changed()))) => {}
            () = sleep_until(sent + KEEP_ALIVE_INTERVAL) => {
                send_keep_alive(&events).await?;
                sent = Instant::now();
            }
        }
    }
}

async fn send(events: &LineSender<LiveEvent>, event: &LiveEvent) -> Option<()> {
    let json = serde_json::to_string(event).expect("all map keys are strings");
    events.send(format!("data: {json}\n\n").into()).await.ok()
}

#[cfg(test)]
#[path = "live_test.rs"]
mod tests;
