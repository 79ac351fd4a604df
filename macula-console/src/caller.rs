//! The identity and access level of a request's sender.

use std::sync::Arc;

use axum::http::StatusCode;
use macula::Node;
use macula::authorization::{AdminLevel, Permission, Principal};

use crate::api::{self, ErrorCode, Session, SignedInBy};
use crate::failure::Failure;
use crate::remote::RemoteRequest;

/// The rights that an operation needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    /// `None` if the operation is public.
    pub(crate) level: Option<AdminLevel>,
    pub(crate) remote: RemoteAccess,
}

/// The condition under which the operator of another node may perform an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemoteAccess {
    Always,
    /// `admin.remote` is `change`.
    WithOptIn,
    Never,
}

impl Access {
    /// For routes that reveal nothing about the node.
    pub(crate) const PUBLIC: Self = Self { level: None, remote: RemoteAccess::Always };

    /// For reading.
    pub(crate) const VIEWER: Self = Self { level: Some(AdminLevel::Viewer), ..Self::PUBLIC };

    /// For reading what viewers may not see, although it contains no secrets.
    pub(crate) const OPERATOR_READ: Self = Self { level: Some(AdminLevel::Operator), ..Self::PUBLIC };

    /// For changes.
    pub(crate) const OPERATOR: Self = Self { remote: RemoteAccess::WithOptIn, ..Self::OPERATOR_READ };

    /// For operations that reveal secrets, or that only a visit to the site could undo.
    pub(crate) const LOCAL: Self = Self::OPERATOR.only_local();

    pub(crate) const fn only_local(self) -> Self {
        Self { remote: RemoteAccess::Never, ..self }
    }
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// Display name: a user name or node id.
    pub(crate) name: String,
    /// `None` if the caller is not authenticated.
    pub(crate) by: Option<SignedInBy>,
    /// `None` if the caller is not authenticated or has no admin role.
    pub(crate) level: Option<AdminLevel>,
    /// Expiry time of the credentials in Unix milliseconds.
    pub(crate) expires_ms: Option<u64>,
    /// Set if the request came from another node.
    pub(crate) remote: Option<Arc<RemoteRequest>>,
}

impl Caller {
    /// Returns the caller for the Unix socket, which only the node's own user can open.
    pub(crate) fn local() -> Self {
        let level = Some(AdminLevel::Operator);
        Self { name: "the node's user".into(), by: Some(SignedInBy::Socket), level, ..Self::anonymous() }
    }

    /// Returns the caller for a request of another node's operator.
    pub(crate) fn remote(request: Arc<RemoteRequest>) -> Self {
        let by = Some(SignedInBy::Certificate);
        Self { name: request.peer.to_string(), by, remote: Some(request), ..Self::local() }
    }

    pub(crate) fn anonymous() -> Self {
        Self { name: String::new(), by: None, level: None, expires_ms: None, remote: None }
    }

    /// Fails unless the caller has at least the level `needed`.
    pub(crate) fn check(&self, needed: Option<AdminLevel>) -> Result<(), Failure> {
        let Some(needed) = needed.filter(|needed| self.level < Some(*needed)) else { return Ok(()) };
        if self.by.is_none() {
            return Err(unauthorized("not signed in"));
        }
        let why = format!("`{}` does not have the {} role on this node", self.name, needed.word());
        Err(Failure::new(ErrorCode::Forbidden, why).hint(Some(
            "use a token or certificate with that role; a policy must also grant it with the `admin` right",
        )))
    }

    /// Fails unless the caller may perform an operation that needs `access`.
    pub(crate) fn admit(&self, access: Access) -> Result<(), Failure> {
        self.check(access.level)?;
        match (&self.remote, access.remote) {
            (None, _) | (_, RemoteAccess::Always) => Ok(()),
            (Some(request), RemoteAccess::WithOptIn) => request.check_change(),
            (Some(_), RemoteAccess::Never) => {
                let why = "this is only possible at the site itself, because it involves a secret or could leave the \
                           site unreachable";
                Err(Failure::new(ErrorCode::Forbidden, why))
            }
        }
    }

    /// Fails unless the caller may change the node.
    pub(crate) fn check_operator(&self) -> Result<(), Failure> {
        self.admit(Access::OPERATOR)
    }

    /// Fails unless the caller may see secrets.
    pub(crate) fn check_secrets(&self) -> Result<(), Failure> {
        self.admit(Access::LOCAL)
    }

    /// Returns the response to `GET /v1/session`.
    pub(crate) fn session(&self) -> Result<Session, Failure> {
        let (Some(by), Some(level)) = (self.by, self.level) else {
            return Err(unauthorized("not signed in"));
        };
        let may_change = self.remote.as_ref().is_none_or(|request| request.may_change());
        let level = if may_change { level } else { AdminLevel::Viewer };
        Ok(Session { name: self.name.clone(), role: level.into(), by, expires_ms: self.expires_ms })
    }
}

/// Returns the caller that `token` authenticates.
pub(crate) fn token_caller(node: &Node, token: &api::Token) -> Caller {
    let name = token.name.clone();
    let by = Some(SignedInBy::Token);
    let level = level(node, &Principal::User(name.clone()), &[], Some(token.role.into()));
    Caller { name, by, level, expires_ms: token.expires_ms, remote: None }
}

/// Returns the caller for a one-time code, which was issued through the admin socket.
pub(crate) fn code_caller() -> Caller {
    Caller { by: Some(SignedInBy::Code), ..Caller::local() }
}

/// Returns a 401 failure that explains how to sign in.
pub(crate) fn unauthorized(why: &str) -> Failure {
    Failure::new(ErrorCode::Forbidden, why).status(StatusCode::UNAUTHORIZED).hint(Some(
        "open the web console with `macula_ctl console`, or create a token with `macula_ctl token create NAME`",
    ))
}

/// Returns the effective access level. `own` is the level of the token or certificate, which a policy can
/// only lower.
pub(crate) fn level(
    node: &Node,
    who: &Principal,
    roles: &[String],
    own: Option<AdminLevel>,
) -> Option<AdminLevel> {
    let Some(policy) = node.operator().policy().policy else { return own };
    let may = |level: &AdminLevel| {
        let wanted = Permission::Admin(*level);
        Some(*level) <= own && policy.explain(who, roles, &node.realm(), &wanted).is_allowed
    };
    [AdminLevel::Operator, AdminLevel::Viewer].into_iter().find(may)
}
