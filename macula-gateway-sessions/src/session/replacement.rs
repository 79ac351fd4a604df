//! Passes the persistent sessions of a site's board to the board that replaces it.
//!
//! ```text
//!   old board ── List, and Store for each changed session ──► server ── Import ──► new board
//!             ◄─ Watch, Synchronize ─────────────────────────
//! ```
//!
//! The two boards usually share an address and never run together, so the server that has marked the old one keeps a copy of
//! each session. The board updates the copies while it runs, and once more when it stops. A board that is not marked only
//! lists its sessions when it stops, which tells the server how many messages a later replacement would leave behind.

mod export;
mod import;
mod keeper;
mod message;
mod records;
mod uploader;

use std::sync::Arc;

use bytes::Bytes;
use macula::admin::AdminRequest;
use macula::gateway::{HandoverStep, SessionHandover};
use macula::{Call, Error, HandlerError, NodeId, Reply};
use macula_proto::erase::boxed;
use tokio::time::sleep;

use self::keeper::{Keeper, REVIEW_INTERVAL};
use self::message::{Assembler, Request};
use self::uploader::Uploader;
use super::sessions::Sessions;

/// A gateway's part in the replacement of boards, as the old board, the new one or their server.
pub struct BoardReplacement {
    sessions: Sessions,
    uploader: Arc<Uploader>,
    keeper: Arc<Keeper>,
    assembler: Assembler,
}

impl BoardReplacement {
    /// Starts serving the requests of other nodes. Blocks on disk I/O.
    pub fn start(sessions: &Sessions) -> Arc<Self> {
        let replacement = Arc::new(Self {
            sessions: sessions.clone(),
            uploader: Arc::new(Uploader::new(sessions.host().clone())),
            keeper: Arc::new(Keeper::open(sessions.host().clone())),
            assembler: Assembler::default(),
        });
        sessions.host().spawn_until_closed(boxed(replacement.clone().run()));
        replacement
    }

    /// Tells the servers about the sessions of a board whose clients are gone, and hands them to those that replace it.
    pub async fn stop(&self) {
        self.uploader.stop().await;
    }

    /// See [`GatewayHooks::hand_over_board`](macula::gateway::GatewayHooks::hand_over_board).
    pub async fn hand_over(
        &self,
        board: NodeId,
        step: HandoverStep,
    ) -> Result<Option<SessionHandover>, Error> {
        self.keeper.hand_over(board, step).await
    }

    async fn run(self: Arc<Self>) {
        let node = self.sessions.node();
        let operator = node.operator();
        while operator.scope().is_none() && !operator.proxy().is_key_holder(&node.node_id()) {
            sleep(REVIEW_INTERVAL).await;
        }
        let replacement = self.clone();
        let serving = operator.proxy().serve_handovers(Box::new(move |call| {
            let replacement = replacement.clone();
            boxed(async move { replacement.answer(call).await.map(Reply::new).map_err(HandlerError::new) })
        }));
        match serving {
            Ok(_registration) if operator.scope().is_some() => std::future::pending().await,
            Ok(_registration) => self.keeper.run().await,
            Err(error) => tracing::warn!(%error, "cannot take part in the replacement of a board"),
        }
    }

    async fn answer(&self, call: Call) -> Result<Bytes, String> {
        let caller = call.caller;
        let (request, data) = Request::decode(call.payload.clone()).ok_or("the request is malformed")?;
        let operator = self.sessions.node().operator();
        let is_from_server = !matches!(request, Request::List(_) | Request::Store(..));
        if is_from_server {
            if operator.scope().is_none() || !operator.proxy().is_key_holder(&caller) {
                return Err("only a server may replace a board".into());
            }
            operator.authorize(caller, AdminRequest::ManageBacklogs)?;
        } else if operator.scope().is_some() || operator.mesh().scope_of(&caller).is_none() {
            return Err("only a server keeps the sessions of a board".into());
        }
        match request {
            Request::Watch => self.uploader.watch(caller)?,
            Request::Synchronize { is_final } => self.uploader.on_request(caller, is_final).await?,
            Request::List(list) => {
                let wanted = self.keeper.on_list(caller, list).await?;
                return serde_json::to_vec(&wanted).map(Bytes::from).map_err(|error| error.to_string());
            }
            Request::Store(copy, chunk) => {
                self.keeper.check_wanted(&caller)?;
                if let Some(content) = self.assembler.add(caller, chunk, &data)? {
                    self.keeper.on_copy(caller, copy, content).await?;
                }
            }
            Request::Import { age, chunk } => {
                if let Some(content) = self.assembler.add(caller, chunk, &data)? {
                    // The import must finish even if the call is cancelled.
                    let sessions = self.sessions.clone();
                    let importing = boxed(async move { import::import(&sessions, content, age).await });
                    self.sessions
                        .host()
                        .runtime()
                        .spawn(importing)
                        .await
                        .map_err(|error| error.to_string())??;
                }
            }
        }
        Ok(Bytes::new())
    }
}
