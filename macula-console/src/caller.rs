//! The identity and access level of a request's sender.

use axum::http::StatusCode;
use macula::Node;
use macula::authorization::{AdminLevel, Permission, Principal};

use crate::api::{ErrorCode, Session, SignedInBy};
use crate::failure::Failure;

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
}

impl Caller {
    /// Returns the caller for the Unix socket, which only the node's own user can open.
    pub(crate) fn local() -> Self {
        let level = Some(AdminLevel::Operator);
        Self { name: "the node's user".into(), by: Some(SignedInBy::Socket), level, expires_ms: None }
    }

    pub(crate) fn anonymous() -> Self {
        Self { name: String::new(), by: None, level: None, expires_ms: None }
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

    pub(crate) fn check_operator(&self) -> Result<(), Failure> {
        self.check(Some(AdminLevel::Operator))
    }

    /// Returns the response to `GET /v1/session`.
    pub(crate) fn session(&self) -> Result<Session, Failure> {
        let (Some(by), Some(level)) = (self.by, self.level) else {
            return Err(unauthorized("not signed in"));
        };
        Ok(Session { name: self.name.clone(), role: level.into(), by, expires_ms: self.expires_ms })
    }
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
