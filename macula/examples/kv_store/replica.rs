//! The internal `kv.replica` procedure, which reads and writes the local store of one specific node.

use std::sync::Arc;
use std::time::Duration;

use macula::rpc::RegisterOptions;
use macula::{Call, CallRequest, Decode, Error, HandlerError, Json, Node, NodeId, Registration, Reply};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::owners::REPLICA;
use crate::store::{Digest, Entry, Store};

/// Timeout for a request to one replica.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of concurrent requests per replica.
const CALLS_MAX: u32 = 256;

/// A request to a replica.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Reads a key. The reply is an `Option<Entry>`.
    Get(String),
    /// Writes a key. The reply is `()`.
    Put(String, Entry),
    /// Compares versions. The reply lists the keys that are missing or stale on the replica.
    Compare(Digest),
}

pub(crate) async fn register(node: &Node, store: &Arc<Store>) -> Result<Registration, Error> {
    let store = store.clone();
    let handler = move |call: Call| {
        let store = store.clone();
        async move { serve(&store, call) }
    };
    let options = RegisterOptions { concurrency_max: CALLS_MAX, ..RegisterOptions::default() };
    node.register_in(node.realm(), REPLICA, options, handler).await
}

fn serve(store: &Store, call: Call) -> Result<Reply, HandlerError> {
    match call.decode::<Json<Request>>()?.0 {
        Request::Get(key) => macula::reply(Json(store.get(&key))),
        Request::Put(key, entry) => {
            store.put(key, entry);
            macula::reply(Json(()))
        }
        Request::Compare(offered) => macula::reply(Json(store.stale_keys(offered))),
    }
}

/// Sends a request to one replica. All requests are idempotent, so the call may be retried.
pub(crate) async fn call_replica<A: DeserializeOwned>(
    node: &Node,
    holder: NodeId,
    request: &Request,
) -> Result<A, Error> {
    let (payload, content_type) = macula::payload::IntoPayload::into_payload(Json(request))?;
    let call = CallRequest::new(REPLICA.parse()?)
        .realm(node.realm())
        .payload(payload)
        .content_type(content_type)
        .to(holder)
        .timeout(CALL_TIMEOUT)
        .idempotent(true);
    Ok(node.call_with(call).await?.decode::<Json<A>>()?.0)
}
