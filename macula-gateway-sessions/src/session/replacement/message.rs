//! The requests between the boards of a site and their server.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use macula::gateway::HANDOVER_PROCEDURE;
use macula::rpc::CallRequest;
use macula::{Error, Node, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Maximum size of the messages in the copy of one session. The newest are kept.
pub(super) const MESSAGE_BYTES_MAX: u64 = 16 << 20;

/// Maximum size of an encoded copy.
const COPY_BYTES_MAX: usize = 32 << 20;

/// Maximum number of sessions in a [`SessionList`], which has to fit into one request.
pub(super) const SESSIONS_MAX: usize = 4_096;

pub(super) const CHUNK_BYTES: usize = 128 * 1024;

pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The header of a request, which the bytes of a [`Chunk`] follow.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Tells a board to keep the caller's copies up to date.
    Watch,
    /// Tells a board to update them now.
    Synchronize { is_final: bool },
    /// Describes a board's sessions. The response is a [`WantedSessions`], or `null` if the board is not being replaced.
    List(SessionList),
    /// Gives a server a part of a copy.
    Store(SessionCopy, Chunk),
    /// Gives a new board a part of a copy that the server has kept for `age`.
    Import { age: Duration, chunk: Chunk },
}

#[derive(Serialize, Deserialize)]
pub(super) struct SessionList {
    /// A number that increases within the board's process.
    pub(super) number: u64,
    /// Whether the board accepts no further messages from other nodes.
    pub(super) is_final: bool,
    pub(super) sessions: Vec<SessionVersion>,
    /// Number of messages in the sessions beyond [`SESSIONS_MAX`].
    pub(super) unlisted: u64,
}

/// The state of a session at one time.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SessionVersion {
    /// The digest of the session's name.
    pub(super) key: u64,
    /// A hash of its subscriptions and waiting messages.
    pub(super) hash: u64,
    /// The key of its oldest message, or 0.
    pub(super) oldest: u64,
    pub(super) messages: u64,
    /// Whether another gateway of the site has all its messages.
    pub(super) is_replicated: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct WantedSessions {
    /// The sessions of which the server has no current copy.
    pub(super) keys: Vec<u64>,
    /// The sessions of which it has all messages.
    pub(super) complete: Vec<u64>,
    pub(super) includes_private: bool,
}

/// The description of an encoded session.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct SessionCopy {
    pub(super) version: SessionVersion,
    /// Number of messages in the copy.
    pub(super) messages: u64,
    /// Number of messages that were left out because their topics do not leave the site.
    pub(super) private: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Chunk {
    offset: usize,
    is_last: bool,
}

/// Joins the chunks of one copy for each sender. Copies that fit into one chunk may be sent concurrently.
#[derive(Default)]
pub(super) struct Assembler(Mutex<Vec<(NodeId, Vec<u8>)>>);

impl Request {
    /// Returns a request and the bytes that follow its length-prefixed header.
    pub(super) fn decode(mut payload: Bytes) -> Option<(Self, Bytes)> {
        let length = payload.try_get_u32_le().ok()? as usize;
        let request = serde_json::from_slice(payload.get(..length)?).ok()?;
        Some((request, payload.slice(length..)))
    }

    /// Sends the request, and returns the response.
    pub(super) async fn send(&self, node: &Node, to: NodeId, data: &[u8]) -> Result<Bytes, Error> {
        let header = serde_json::to_vec(self).expect("a request has no maps");
        let mut payload = Vec::new();
        payload.put_u32_le(header.len() as u32);
        payload.put_slice(&header);
        payload.put_slice(data);
        let call = CallRequest::new(HANDOVER_PROCEDURE.parse()?).realm(node.realm()).to(to);
        Ok(node.call_with(call.payload(payload).timeout(TIMEOUT)).await?.payload)
    }
}

/// Sends a copy with one `request` for each chunk.
pub(super) async fn send_copy(
    node: &Node,
    to: NodeId,
    content: &[u8],
    request: &(dyn Fn(Chunk) -> Request + Sync),
) -> Result<(), Error> {
    let mut offset = 0;
    for data in content.chunks(CHUNK_BYTES) {
        let is_last = offset + data.len() == content.len();
        request(Chunk { offset, is_last }).send(node, to, data).await?;
        offset += data.len();
    }
    Ok(())
}

impl Assembler {
    /// Adds a chunk, and returns the copy once it is complete.
    pub(super) fn add(&self, sender: NodeId, chunk: Chunk, data: &[u8]) -> Result<Option<Bytes>, String> {
        let mut partial = self.0.lock();
        let earlier = partial.iter().position(|(id, _)| *id == sender).map(|at| partial.swap_remove(at).1);
        let mut content = earlier.filter(|_| chunk.offset > 0).unwrap_or_default();
        if content.len() != chunk.offset || content.len() + data.len() > COPY_BYTES_MAX {
            return Err("the copy of a session is incomplete or too large".into());
        }
        content.extend_from_slice(data);
        if chunk.is_last {
            return Ok(Some(content.into()));
        }
        partial.push((sender, content));
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_assembled_only_from_consecutive_chunks() {
        let assembler = Assembler::default();
        let add = |sender, offset, is_last, data: &str| {
            assembler.add(NodeId::from_bytes([sender; 32]), Chunk { offset, is_last }, data.as_bytes())
        };
        assert_eq!(add(1, 0, false, "abandoned"), Ok(None));
        assert_eq!(add(1, 0, false, "ab"), Ok(None));
        assert!(add(2, 2, true, "other").is_err());
        assert_eq!(add(1, 2, true, "c"), Ok(Some("abc".into())));
        assert_eq!(add(1, 0, false, "ab"), Ok(None));
        assert!(add(1, 3, true, "d").is_err());
    }
}
