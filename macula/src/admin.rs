//! Remote administration: the decision about each administrative request of another node, and connections to the admin
//! API of other nodes through the mesh.
//!
//! The node only authorizes and carries these connections. The `macula-console` crate speaks HTTP on them.

use std::time::Duration;

use macula_proto::{Events, NodeId, report};
pub use macula_trust::policy::AdminRequest;
use macula_trust::policy::{AdminLevel, AdminRefusal, Consent};
use tokio::io::DuplexStream;
use tokio::time::{Instant, timeout};

use crate::node::wiring::admin;
pub use crate::node::wiring::admin::RemoteAdminError;
use crate::{BoxFuture, Node, Operator};

/// Maximum time for reaching a node and receiving its decision.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Minimum interval between reports of refused requests, which any member can cause.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Records for the health report why `admin.http` is not served as configured, or with `None` that it is.
pub fn set_http_error(node: &Node, error: Option<String>) {
    *node.inner.admin.http_error.lock() = error;
}

/// Remote administration.
impl Operator<'_> {
    /// Decides an administrative request of a member. The policy says who is an operator, or else the roles in the
    /// member's certificate. A request about this node alone must also be allowed by `admin.remote`.
    ///
    /// # Errors
    /// Returns the reason for a refusal, for the member's user to read.
    pub fn authorize(self, member: NodeId, request: AdminRequest) -> Result<(), String> {
        let decision = self.node.inner.authorization.gate.authorize(member, &self.node.realm(), request);
        decision.map_err(|refusal| self.explain_refusal(member, refusal))
    }

    pub(crate) fn explain_refusal(self, member: NodeId, refusal: AdminRefusal) -> String {
        let name = self.node.inner.core.naming.display(member);
        match refusal {
            AdminRefusal::OpenMesh => {
                "remote administration needs a closed mesh; see `macula_ctl mesh --help`".into()
            }
            AdminRefusal::NoRight(level) => {
                format!("the policy does not give node {name} the right `admin = \"{}\"`", level.word())
            }
            AdminRefusal::NoRole(level) => {
                let role = level.word();
                format!(
                    "node {name} neither holds the mesh's key nor has the role `{role}`; `macula_ctl invite \
                         --role {role}` admits a node that has it"
                )
            }
            AdminRefusal::NoConsent(Consent::Off) => "its `admin.remote` is `off`".into(),
            AdminRefusal::NoConsent(_) => {
                let label =
                    self.mesh().label_of(&self.node.node_id()).unwrap_or_else(|| self.node.name().into());
                format!("site {label} may only be read remotely")
            }
            _ => format!("node {name} is revoked, or its certificate is not known"),
        }
    }

    /// Like [`authorize`](Self::authorize), and reports a refusal as the event `remote_admin_refused`, at most every 10 s.
    ///
    /// # Errors
    /// As for [`authorize`](Self::authorize).
    pub fn admit(self, member: NodeId, request: AdminRequest) -> Result<(), String> {
        self.authorize(member, request).inspect_err(|reason| self.report_refusal(member, reason))
    }

    pub(crate) fn report_refusal(self, member: NodeId, reason: &str) {
        let mut last = self.node.inner.authorization.last_refusal.lock();
        if last.is_none_or(|last| last.elapsed() >= REFUSAL_REPORT_INTERVAL) {
            *last = Some(Instant::now());
            report!(
                self.node.inner.core.events,
                Warn,
                "remote_admin_refused",
                "refused remote administration",
                peer = member,
                reason = reason
            );
        }
    }

    /// Reports a change that `member` has requested for `user` as the event `remote_change`. The texts must not contain
    /// secrets or line breaks.
    pub fn report_remote_change(self, member: NodeId, user: &str, request: &str, outcome: &str) {
        let name = self.mesh().label_of(&member).unwrap_or_default();
        report!(
            self.node.inner.core.events,
            Info,
            "remote_change",
            "another node requested a change",
            peer = member,
            name = name,
            user = user,
            request = request,
            outcome = outcome,
        );
    }

    /// Checks that a member has an administrative right throughout the mesh, regardless of `admin.remote`.
    ///
    /// # Errors
    /// As for [`authorize`](Self::authorize).
    pub fn check_admin(self, member: NodeId, level: AdminLevel) -> Result<(), String> {
        self.authorize(member, AdminRequest::AtLevel(level))
    }

    /// Checks that a member may use this node's admin API through the mesh. The mesh must be closed, the member
    /// must be an operator, and `admin.remote` must not be `off`.
    ///
    /// # Errors
    /// As for [`authorize`](Self::authorize).
    pub fn check_remote_admin(self, member: NodeId) -> Result<(), String> {
        self.authorize(member, AdminRequest::ReadApi)
    }

    /// Passes each connection that [`check_remote_admin`](Self::check_remote_admin) admits to `accept`, with the
    /// id of the node that opened it. `accept` must not block, and replaces an earlier handler.
    pub fn accept_admin(self, accept: impl Fn(NodeId, DuplexStream) + Send + Sync + 'static) {
        let node = self.node.downgrade();
        self.node.inner.core.admin.set_handler(Box::new(move |member, stream| {
            let node = node.upgrade().ok_or("it is shutting down")?;
            node.operator().admit(member, AdminRequest::ReadApi).map(|()| accept(member, stream))
        }));
    }

    /// Connects to another node's admin API, on any path that the mesh has to it. The stream carries HTTP/1.1, like
    /// that node's admin socket.
    ///
    /// # Errors
    /// [`RemoteAdminError`] if the node cannot be reached within 15 s, or refuses this one.
    pub fn connect_admin(self, node: NodeId) -> BoxFuture<'static, Result<DuplexStream, RemoteAdminError>> {
        let transport = self.node.inner.core.transport.clone();
        let connecting = self.node.on_node(async move {
            let silent = format!("no answer within {} s", CONNECT_TIMEOUT.as_secs());
            let connected = timeout(CONNECT_TIMEOUT, admin::connect(transport, node)).await;
            Ok(connected.unwrap_or(Err(RemoteAdminError::Unreachable(silent))))
        });
        Box::pin(async {
            connecting.await.map_err(|error| RemoteAdminError::Unreachable(error.to_string()))?
        })
    }

    /// Returns an event source whose reports appear in this node's [`events`](Self::events), for use by the admin
    /// API.
    pub fn admin_events(self) -> Events {
        self.node.inner.core.events.clone()
    }
}
