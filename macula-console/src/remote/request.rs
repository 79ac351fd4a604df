//! A request of another node's operator: its rights, and its entry in the audit trail.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use axum::http::StatusCode;
use axum::http::request::Parts;
use macula::admin::AdminRequest;
use macula::mesh::Ticket;
use macula::{Error, NodeId, WeakNode};
use macula_http::headers::text;
use percent_encoding::percent_decode_str;
use serde_json::value::RawValue;

use crate::api::ErrorCode;
use crate::failure::Failure;

/// The request header in which a forwarding node names its own caller, percent-encoded.
pub(crate) const USER_HEADER: &str = "x-macula-user";

/// The fields of a request body that are logged. They name the object of a change, and are never secret.
const LOGGED_FIELDS: [&str; 9] =
    ["name", "user", "client", "node", "addr", "topic", "pattern", "procedure", "log"];

/// Maximum length of each text from a request that is logged.
const LOGGED_CHARS_MAX: usize = 300;

/// A request from another node.
#[derive(Debug)]
pub(crate) struct RemoteRequest {
    node: WeakNode,
    pub(crate) peer: NodeId,
    /// The user on whose behalf the peer says that it acts.
    user: String,
    /// Method, path and query.
    line: String,
    /// The logged fields of the body.
    fields: OnceLock<String>,
    /// Whether the request has needed the right to change the node.
    is_change: AtomicBool,
}

impl RemoteRequest {
    pub(super) fn admit(node: &WeakNode, head: &Parts) -> Result<Self, Failure> {
        let user = percent_decode_str(text(&head.headers, USER_HEADER).unwrap_or_default());
        let request = Self {
            node: node.clone(),
            peer: *head.extensions.get().ok_or(Error::Closed)?,
            user: loggable(&user.decode_utf8_lossy()),
            line: loggable(&format!("{} {}", head.method, head.uri)),
            fields: OnceLock::new(),
            is_change: AtomicBool::new(false),
        };
        request.check()?;
        Ok(request)
    }

    /// Fails unless the peer still has all the rights that the request has needed so far.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let node = self.node.upgrade().ok_or(Error::Closed)?;
        let forbidden = |why: String| Failure::new(ErrorCode::Forbidden, why);
        node.operator().check_remote_admin(self.peer).map_err(forbidden)?;
        if self.is_change.load(Relaxed) {
            let hint = "at the site, run `macula_ctl config set admin.remote change --save`";
            let decision = node.operator().authorize(self.peer, AdminRequest::ChangeApi);
            decision.map_err(|why| forbidden(why).hint(Some(hint)))?;
        }
        Ok(())
    }

    /// Returns whether the site has opted in to remote changes.
    pub(crate) fn may_change(&self) -> bool {
        self.node
            .upgrade()
            .is_some_and(|node| node.operator().authorize(self.peer, AdminRequest::ChangeApi).is_ok())
    }

    /// Fails unless the site has opted in to remote changes. Either way, the request is logged.
    pub(crate) fn check_change(&self) -> Result<(), Failure> {
        self.is_change.store(true, Relaxed);
        self.check()
    }

    /// Keeps the fields of the body that the log should show.
    pub(crate) fn describe_body(&self, body: &[u8]) {
        let fields: BTreeMap<&str, &RawValue> = serde_json::from_slice(body).unwrap_or_default();
        let logged = LOGGED_FIELDS.iter().filter_map(|name| Some(format!(" {name}={}", fields.get(name)?)));
        let _ = self.fields.set(loggable(&logged.collect::<String>()));
    }
}

/// Logs a change when its handler ends, even if the client has left.
pub(super) struct Audit {
    pub(super) request: Arc<RemoteRequest>,
    pub(super) status: Option<StatusCode>,
}

impl Drop for Audit {
    fn drop(&mut self) {
        let RemoteRequest { node, peer, user, line, fields, is_change } = &*self.request;
        let Some(node) = node.upgrade().filter(|_| is_change.load(Relaxed)) else { return };
        let request = format!("{line}{}", fields.get().map_or("", String::as_str));
        let outcome = self.status.map_or_else(|| "cancelled".into(), |status| status.to_string());
        node.operator().report_remote_change(*peer, user, &request, &outcome);
    }
}

/// Makes a peer's text fit into one line of the log.
fn loggable(text: &str) -> String {
    Ticket::redact(text).chars().filter(|character| !character.is_control()).take(LOGGED_CHARS_MAX).collect()
}
