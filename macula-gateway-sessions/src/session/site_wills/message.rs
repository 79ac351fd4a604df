//! The requests between a site's gateway and the server of its wills.

use std::time::Duration;

use bytes::Bytes;
use macula::gateway::WILLS_PROCEDURE;
use macula::rpc::CallRequest;
use macula::{Node, NodeId};
use macula_gateway_clients::publish::Outgoing;
use macula_proto::Backoff;
use serde::{Deserialize, Serialize};

use crate::store::SavedWill;

/// Maximum number of wills that one gateway uploads, and their maximum total [size](ExportedWill::bytes).
pub(super) const WILLS_MAX: usize = 2_048;
pub(super) const BYTES_MAX: usize = 512 * 1024;

/// Delays after failed requests.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(1));

/// Time from a gateway's return to the report of its published wills, in which it finds the mesh's subscribers again.
pub(super) const REPORT_DELAY: Duration = Duration::from_secs(5);

const TIMEOUT: Duration = Duration::from_mins(1);

/// A will with the mesh's names.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ExportedWill {
    /// A hash of the will and its session's name, which stays the same when the client reconnects.
    pub(super) key: u64,
    pub(super) will: SavedWill,
}

impl ExportedWill {
    /// Returns the message to publish now, or `None` if the will is malformed.
    pub(super) fn message(&self) -> Option<Outgoing> {
        Some(self.will.read()?.with_id(self.key.into()).message.starting_now().through_outbox())
    }

    /// Returns the size in a request.
    pub(super) fn bytes(&self) -> usize {
        serde_json::to_vec(self).map_or(0, |json| json.len())
    }
}

/// A change to the wills of the calling gateway.
///
/// The response is the [`checksum`] of the server's list, or `null` if the server has none to change.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct WillUpdate {
    /// The prefix of the gateway's scope.
    pub(super) scope: String,
    /// Random identifier of the gateway's process.
    pub(super) run: u64,
    /// Number of the request within the run.
    pub(super) version: u64,
    /// Number of reports within the run. It gives the wills new message ids for each outage.
    pub(super) round: u64,
    pub(super) added: Vec<ExportedWill>,
    /// The keys of the wills to remove, or `None` to remove all.
    pub(super) removed: Option<Vec<u64>>,
}

/// A server's request to a gateway.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ServerRequest {
    /// The topics on which the server has published the gateway's wills.
    Published(Vec<String>),
    /// The unpublished wills of the board that the gateway replaces.
    Inherit { inherited: Vec<ExportedWill> },
}

pub(super) fn checksum(wills: &[ExportedWill]) -> u64 {
    wills.iter().fold(0, |sum, will| sum.wrapping_add(will.key))
}

/// Sends a request, and returns the response unless that fails.
pub(super) async fn call(node: &Node, to: NodeId, request: Vec<u8>) -> Option<Bytes> {
    let call = CallRequest::new(WILLS_PROCEDURE.parse().ok()?).realm(node.realm()).to(to);
    match node.call_with(call.payload(request).timeout(TIMEOUT)).await {
        Ok(reply) => Some(reply.payload),
        Err(error) => {
            tracing::info!(peer = %to.short(), %error, "a request about a site's wills has failed; retrying");
            None
        }
    }
}
