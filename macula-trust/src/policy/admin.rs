//! Decides the administrative requests of other nodes.
//!
//! A policy says who is an operator. Without one, the roles in the certificates do. The receiving node must also consent
//! to requests that read or change only itself. Those that concern the whole mesh need no consent, because all nodes must
//! decide them alike.

use macula_proto::{NodeId, Realm};

use super::{AdminLevel, Policy, Principal, Right, certified_scope};
use crate::authority::AUTHORITY_ROLE;
use crate::{NodeStatus, StatusSource};

/// An administrative request from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminRequest {
    /// Reading the summary of health and backlogs for the list of sites.
    SiteStatus,
    /// Reading a plugin's log.
    PluginLogs,
    /// Listing the gateway's clients.
    ListClients,
    /// Disconnecting clients, or deleting their sessions.
    DisconnectClients,
    /// Reading through the admin API.
    ReadApi,
    /// Making a change through the admin API.
    ChangeApi,
    /// Deleting, moving or discarding another node's durable subscription.
    ManageBacklogs,
    /// Deploying a policy.
    DeployPolicy,
    /// Any other use of an administrative right throughout the mesh, such as deploying a plugin.
    AtLevel(AdminLevel),
    /// Stopping another node's capture, or deleting or trimming its log. A policy decides these by its rights to the
    /// log, which the caller must check as well.
    ManageGroup,
    /// Connecting to a TCP service as an operator. The node consents by offering it.
    UseService,
    /// Changing the members or the leader of a Raft group, or recovering it. The caller must check the right to vote as
    /// well.
    ManageVoters,
}

/// The requests about itself to which a node consents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Consent {
    /// None.
    Off,
    /// Those that only read.
    Read,
    /// All.
    Change,
}

/// The reason why an [`AdminRequest`] is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminRefusal {
    /// The request needs a closed mesh.
    OpenMesh,
    /// The requester is revoked, or its certificate is unknown.
    Uncertified,
    /// The policy does not grant the requester this level.
    NoRight(AdminLevel),
    /// The requester's certificate has no role that gives it this level.
    NoRole(AdminLevel),
    /// The node gives only this consent.
    NoConsent(Consent),
    /// A deny rule of the policy applies.
    Denied,
}

/// The conditions for one kind of request.
struct Rule {
    level: AdminLevel,
    standing: Standing,
    consent: Consent,
}

/// The role that a requester needs in addition to the policy's grant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// Nothing.
    Member,
    /// In a closed mesh, a role unless there is a policy.
    RoleIfClosed,
    /// The same, but the policy's grant is not needed, because its ordinary rights cover the request.
    RoleIfUnregulated,
    /// In a closed mesh, a role, the policy's grant, or the right to all logs for a node without a scope. The right to
    /// vote is not enough, because a policy that does not mention logs gives it to every node.
    RoleOrAllLogs,
    /// A certificate, and a role unless there is a policy.
    Certified,
    /// The same, and a closed mesh.
    ClosedMesh,
    /// A role even if there is a policy, because a new node has none to go by. A holder of the authority's key needs no
    /// grant, so that it can repair the policy.
    Role,
}

/// The facts by which a node decides.
pub(super) struct Authorizer<'a> {
    pub(super) statuses: &'a dyn StatusSource,
    pub(super) policy: Option<&'a Policy>,
    /// `None` stands for reading in a closed mesh, and for everything in an open one, which any node can join.
    pub(super) consent: Option<Consent>,
}

impl AdminRequest {
    const fn rule(self) -> Rule {
        use AdminLevel::{Operator, Viewer};
        let (level, standing, consent) = match self {
            Self::SiteStatus => (Viewer, Standing::Member, Consent::Read),
            Self::PluginLogs => (Viewer, Standing::Certified, Consent::Read),
            Self::ListClients => (Operator, Standing::RoleIfClosed, Consent::Read),
            Self::DisconnectClients => (Operator, Standing::RoleIfClosed, Consent::Change),
            Self::ReadApi => (Operator, Standing::ClosedMesh, Consent::Read),
            Self::ChangeApi => (Operator, Standing::ClosedMesh, Consent::Change),
            Self::ManageBacklogs => (Operator, Standing::RoleIfClosed, Consent::Off),
            Self::ManageGroup => (Operator, Standing::RoleIfUnregulated, Consent::Off),
            Self::ManageVoters => (Operator, Standing::RoleOrAllLogs, Consent::Off),
            Self::UseService => (Operator, Standing::ClosedMesh, Consent::Off),
            Self::DeployPolicy => (Operator, Standing::Role, Consent::Off),
            Self::AtLevel(level) => (level, Standing::Certified, Consent::Off),
        };
        Rule { level, standing, consent }
    }
}

impl Authorizer<'_> {
    /// Decides a request of `node`. A policy grants nothing to a node outside `realm`.
    pub(super) fn authorize(
        &self,
        node: NodeId,
        realm: Option<&Realm>,
        request: AdminRequest,
    ) -> Result<(), AdminRefusal> {
        let Rule { level, standing, consent } = request.rule();
        let is_closed = self.statuses.is_closed();
        if standing == Standing::ClosedMesh && !is_closed {
            return Err(AdminRefusal::OpenMesh);
        }
        let claims = match self.statuses.status(&node) {
            NodeStatus::Member(claims) => claims,
            NodeStatus::Open
                if matches!(
                    standing,
                    Standing::Member
                        | Standing::RoleIfClosed
                        | Standing::RoleIfUnregulated
                        | Standing::RoleOrAllLogs
                ) =>
            {
                Default::default()
            }
            _ => return Err(AdminRefusal::Uncertified),
        };
        let has_role = |role: &str| claims.roles.iter().any(|own| own == role);
        let needs_role = match standing {
            Standing::Member => false,
            Standing::RoleIfClosed | Standing::RoleIfUnregulated | Standing::RoleOrAllLogs => {
                self.policy.is_none() && is_closed
            }
            Standing::Certified | Standing::ClosedMesh => self.policy.is_none(),
            Standing::Role => true,
        };
        let has_admin_role =
            [AUTHORITY_ROLE, AdminLevel::Operator.word(), level.word()].into_iter().any(has_role);
        if needs_role && !has_admin_role {
            return Err(AdminRefusal::NoRole(level));
        }
        let is_granted = |policy: &Policy| {
            realm.is_none_or(|realm| claims.is_in(realm))
                && !policy.admin(&Principal::Node(node), &claims.roles, level).is_empty()
        };
        let has_all_logs = |(policy, realm): (&Policy, &Realm)| {
            certified_scope(&claims.roles).is_none()
                && policy.allows(&Principal::Node(node), &claims.roles, realm, Right::Log, "#")
        };
        let is_exempt = match standing {
            Standing::RoleIfUnregulated => true,
            Standing::RoleOrAllLogs => {
                !is_closed || has_admin_role || self.policy.zip(realm).is_some_and(has_all_logs)
            }
            Standing::Role => has_role(AUTHORITY_ROLE),
            _ => false,
        };
        if !is_exempt && !self.policy.is_none_or(is_granted) {
            return Err(AdminRefusal::NoRight(level));
        }
        let given = self.consent.unwrap_or(if is_closed { Consent::Read } else { Consent::Change });
        if given < consent { Err(AdminRefusal::NoConsent(given)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use macula_transport::Claims;

    use super::AdminRequest::*;
    use super::*;

    const REQUESTS: [AdminRequest; 10] = [
        SiteStatus,
        PluginLogs,
        ListClients,
        DisconnectClients,
        ReadApi,
        ChangeApi,
        ManageBacklogs,
        DeployPolicy,
        AtLevel(AdminLevel::Operator),
        ManageGroup,
    ];

    /// A mesh in which every node has the same status.
    struct Mesh(NodeStatus);

    impl StatusSource for Mesh {
        fn status(&self, _id: &NodeId) -> NodeStatus {
            self.0.clone()
        }

        fn generation(&self) -> u64 {
            1
        }

        fn is_closed(&self) -> bool {
            self.0 != NodeStatus::Open
        }
    }

    fn member(role: &str) -> NodeStatus {
        NodeStatus::Member(Arc::new(Claims { roles: vec![role.into()], ..Claims::default() }))
    }

    #[test]
    fn right_to_vote_does_not_let_a_site_change_the_voters() {
        for (status, rule, is_allowed) in [
            (member("sensor"), "publish = ['#']", false),
            (member("sensor"), "lock = ['door']", false),
            (member("sensor"), "log = ['#']", true),
            (member("scope.van"), "log = ['#']", false),
            (member("scope.van"), "admin = 'operator'", true),
            (member(AUTHORITY_ROLE), "publish = ['#']", true),
            (NodeStatus::Open, "publish = ['#']", true),
        ] {
            let policy = Policy::parse("", &format!("[all_nodes]\n{rule}\n")).unwrap();
            let authorizer =
                Authorizer { statuses: &Mesh(status.clone()), policy: Some(&policy), consent: None };
            let verdict =
                authorizer.authorize(NodeId::from_bytes([1; 32]), Some(&Realm::default()), ManageVoters);
            assert_eq!(verdict.is_ok(), is_allowed, "{status:?}, {rule}");
        }
    }

    #[test]
    fn each_request_needs_its_standing_and_consent() {
        let sensors = Some("[role.sensor]\nadmin = 'operator'\n");
        // The last column has an `x` for each of `REQUESTS` that is allowed.
        for (status, policy, consent, expected) in [
            (member("sensor"), None, Some(Consent::Change), "x........."),
            (member("sensor"), None, Some(Consent::Off), ".........."),
            (member("viewer"), None, Some(Consent::Change), "xx........"),
            (member("operator"), None, Some(Consent::Change), "xxxxxxxxxx"),
            (member("operator"), None, Some(Consent::Read), "xxx.x.xxxx"),
            (member("operator"), None, None, "xxx.x.xxxx"),
            (member("operator"), None, Some(Consent::Off), "......xxxx"),
            (member(AUTHORITY_ROLE), None, Some(Consent::Change), "xxxxxxxxxx"),
            (member("sensor"), sensors, Some(Consent::Change), "xxxxxxx.xx"),
            (member("operator"), sensors, Some(Consent::Change), ".........x"),
            (member(AUTHORITY_ROLE), sensors, Some(Consent::Change), ".......x.x"),
            (NodeStatus::Revoked, None, Some(Consent::Change), ".........."),
            (NodeStatus::Unknown, None, Some(Consent::Change), ".........."),
            (NodeStatus::Open, None, None, "x.xx..x..x"),
            (NodeStatus::Open, None, Some(Consent::Read), "x.x...x..x"),
            (NodeStatus::Open, None, Some(Consent::Off), "......x..x"),
            (NodeStatus::Open, sensors, None, ".........x"),
        ] {
            let policy = policy.map(|text| Policy::parse("", text).unwrap());
            let authorizer = Authorizer { statuses: &Mesh(status.clone()), policy: policy.as_ref(), consent };
            let decide = |request| authorizer.authorize(NodeId::from_bytes([1; 32]), None, request);
            let found =
                String::from_iter(REQUESTS.map(|request| if decide(request).is_ok() { 'x' } else { '.' }));
            assert_eq!(found, expected, "{status:?}, {consent:?}, policy: {}", policy.is_some());
        }
    }
}
