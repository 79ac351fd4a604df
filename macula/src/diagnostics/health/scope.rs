//! The health checks of the node's scope, and of the scopes that it has certified.

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::{IDENTITY, SCOPE};
use macula_diagnostics::text::count;
use macula_membership::{Member, Membership as _};
use macula_proto::NodeId;
use macula_proto::spelling::to_mqtt;

use crate::Node;

impl Node {
    pub(super) fn scope_check(&self) -> Option<HealthFinding> {
        let core = &self.inner.core;
        let own = core.scope.as_ref()?;
        let name = own.scope.name();
        let warning = |message: String, advice: &str| Some(Finding::warning(SCOPE, message, advice));
        let all = core.membership.members();
        let claimants: Vec<_> = own.claimants(&all).collect();
        let Some((me, own_tag)) = claimants.iter().find(|(member, _)| member.id() == self.node_id()) else {
            return warning(
                format!("the node's tags leave no room to name the scope `{name}`"),
                "shorten `node.tags`",
            );
        };
        if own.has_fitting_certificate(&me.id()) == Some(false) {
            return warning(
                format!("the node's certificate no longer fits the scope `{name}`"),
                "restart the node",
            );
        }
        let is_named_after_node = !own.is_certified && self.operator().config().scope.name.is_none();
        let uplink = |member: &Member| member.network()?.site;
        for (member, tag) in &claimants {
            // The nodes of a scope share their label.
            let node = self.operator().name_of(&member.id()).filter(|node| **node != *name);
            let node = node.map_or_else(|| member.id().short(), |node| node.to_string());
            if own.has_fitting_certificate(&member.id()) == Some(false) {
                return warning(
                    format!(
                        "{node} claims the scope `{name}`, but only one of the two has it in its certificate"
                    ),
                    "let all nodes of a scope join with a ticket from `macula_ctl invite --scope NAME`",
                );
            }
            if is_named_after_node && uplink(me).zip(uplink(member)).is_some_and(|(own, other)| own != other)
            {
                return warning(
                    format!("{node} has another uplink, but shares the scope `{name}` and all its topics"),
                    "give each site its own name, or set `scope.name` if the two belong together",
                );
            }
            if tag.rules != own_tag.rules {
                return warning(
                    format!("{node} exports, imports or shares other topics of the scope `{name}`"),
                    "give all nodes of the scope the same section `scope`, and restart them",
                );
            }
        }
        if own.is_migrating() {
            return warning(
                format!("some retained values have yet to be copied to the scope `{name}`"),
                "the node keeps trying; it needs its uplink, and the right to publish under its prefix",
            );
        }
        let nodes = count(claimants.len(), "live node", "live nodes");
        Some(Finding::ok(
            SCOPE,
            format!("`{name}` has {nodes}, and the prefix `{}`", to_mqtt(own.scope.prefix().as_str())),
        ))
    }
}

pub(super) fn duplicate_name_check(node: &Node) -> Option<HealthFinding> {
    let (name, boards) = node.inner.certificates.running().ok()?.duplicate_names().pop_first()?;
    let ids: Vec<_> = boards.iter().map(NodeId::short).collect();
    Some(Finding::warning(
        SCOPE,
        format!(
            "the boards {} have enrolled under the name `{name}`, and share its users, values and commands",
            ids.join(" and ")
        ),
        "find the wrong one in `macula_ctl sites`, and run `macula_ctl sites retire --yes ID`",
    ))
}

/// Reports that this board is a clone, or at a server that a site has one.
pub(super) fn clone_check(node: &Node) -> Option<HealthFinding> {
    let core = &node.inner.core;
    let site = |id| core.naming.display(id);
    if let Some(server) = core.transport.as_quic()?.refused_as_clone_by() {
        let (own, server) = (site(node.node_id()), site(server));
        return Some(Finding::failure(
            IDENTITY,
            format!(
                "{server} refuses this board as a clone of the site {own}, so its devices' messages stay in its outbox"
            ),
            format!(
                "stop the node and run `macula_ctl fleet reset`, which deletes those messages. If this board replaces the \
                 original, run `macula_ctl fleet adopt {own}` at the server instead"
            ),
        ));
    }
    let now = node.inner.sites.now();
    let mut clones = Vec::new();
    for (id, entry) in node.inner.sites.roster().entries() {
        clones.extend(entry.succession.active_clones(now).into_iter().map(|clone| (*id, clone)));
    }
    clones.retain(|(id, _)| !node.inner.trust_store.is_retired(id));
    let (id, clone) = clones.first()?;
    let name = site(*id);
    let served = clone.served.map(|(start, end)| {
        let minutes = count(end.0.saturating_sub(start.0).div_ceil(60_000), "minute", "minutes");
        format!("; for up to {minutes}, its readings were filed under {name} and it got that site's commands")
    });
    let more = (clones.len() > 1).then(|| format!(" (`macula_ctl sites` lists {} clones)", clones.len()));
    Some(Finding::warning(
        IDENTITY,
        format!(
            "a clone of the card of {name} has the same key, and is refused: {clone}{}{}",
            served.unwrap_or_default(),
            more.unwrap_or_default()
        ),
        format!(
            "stop the clone's node, and run `macula_ctl fleet reset` there. If it replaces the original, run \
             `macula_ctl fleet adopt {name}` here"
        ),
    ))
}
