//! Remote administration: connections to the admin API of other nodes, through the mesh.
//!
//! The node only authorizes and carries these connections. The `macula-console` crate speaks HTTP on them.

use std::time::Duration;

use macula_config::policy::Permission;
use macula_proto::{Events, NodeId, report};
use macula_trust::policy::{AdminLevel, Principal};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::time::{Instant, timeout};

use crate::config::RemoteAdmin;
use crate::node::wiring::admin;
pub use crate::node::wiring::admin::RemoteAdminError;
use crate::{BoxFuture, Operator};

/// The role in the certificate of a node that holds the authority's key.
const AUTHORITY_ROLE: &str = "authority";

/// Maximum time for reaching a node and receiving its decision.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Minimum interval between reports of refused connections, which any member can cause.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Remote administration.
impl Operator<'_> {
    /// Checks that a member has an administrative right: by the policy if there is one, and otherwise by the
    /// roles in its certificate.
    ///
    /// # Errors
    /// Returns the reason why the member lacks the right.
    pub fn check_admin(self, member: NodeId, level: AdminLevel) -> Result<(), String> {
        let name = || self.name_of(&member).map_or_else(|| member.short(), |name| name.to_string());
        let word = level.word();
        let Some(certificate) = self.mesh().certificate_of(&member) else {
            return Err(format!("node {} is revoked, or its certificate is not known", name()));
        };
        if self.policy().policy.is_some() {
            let decision =
                self.explain(&Principal::Node(member), &self.node.realm(), &Permission::Admin(level));
            return match decision.is_allowed {
                true => Ok(()),
                false => {
                    Err(format!("the policy does not give node {} the right `admin = \"{word}\"`", name()))
                }
            };
        }
        let roles = [AUTHORITY_ROLE, AdminLevel::Operator.word(), word];
        match certificate.roles.iter().any(|role| roles.contains(&role.as_str())) {
            true => Ok(()),
            false => Err(format!("node {} neither holds the mesh's key nor has the role `{word}`", name())),
        }
    }

    /// Checks that a member may use this node's admin API through the mesh. The mesh must be closed, the member
    /// must be an operator, and `admin.remote` must not be `off`.
    ///
    /// # Errors
    /// Returns the reason why the member may not.
    pub fn check_remote_admin(self, member: NodeId) -> Result<(), String> {
        if !self.node.inner.trust_store.is_closed() {
            return Err("remote administration needs a closed mesh; see `macula_ctl mesh --help`".into());
        }
        self.check_admin(member, AdminLevel::Operator).map_err(|reason| {
            let remedy = match self.policy().policy {
                Some(_) => "",
                None => "; `macula_ctl invite --role operator` admits a node that has it",
            };
            reason + remedy
        })?;
        match self.config().admin.remote {
            RemoteAdmin::Off => Err("its `admin.remote` is `off`".into()),
            _ => Ok(()),
        }
    }

    /// Passes each connection that [`check_remote_admin`](Self::check_remote_admin) admits to `accept`, with the
    /// id of the node that opened it. `accept` must not block, and replaces an earlier handler.
    pub fn accept_admin(self, accept: impl Fn(NodeId, DuplexStream) + Send + Sync + 'static) {
        let node = self.node.downgrade();
        let last_report = Mutex::new(None::<Instant>);
        self.node.inner.core.admin.set_handler(Box::new(move |member, stream| {
            let node = node.upgrade().ok_or("it is shutting down")?;
            let admitted = node.operator().check_remote_admin(member);
            let mut last_report = last_report.lock();
            match &admitted {
                Ok(()) => accept(member, stream),
                Err(_) if last_report.is_some_and(|last| last.elapsed() < REFUSAL_REPORT_INTERVAL) => {}
                Err(reason) => {
                    *last_report = Some(Instant::now());
                    let events = &node.inner.core.events;
                    report!(
                        events,
                        Warn,
                        "remote_admin_refused",
                        "refused remote administration",
                        peer = member,
                        reason = reason
                    );
                }
            }
            admitted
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
