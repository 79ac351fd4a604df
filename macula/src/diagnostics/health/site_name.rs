//! The health check of a site's name.

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::NAME;
use macula_trust::policy::{is_default_host_name, is_renamed, reported_name};

use crate::Node;
use crate::node::renaming::{assigned_name, own_claims, waiting_host_name};

/// Maximum number of sites that a server names.
const NAMED_MAX: usize = 5;

pub(super) fn name_check(node: &Node) -> Option<HealthFinding> {
    let Some(member) = &node.inner.core.scope else { return sites_with_default_names(node) };
    let name = member.scope.name();
    let warning = |message: String, advice: &str| Some(Finding::warning(NAME, message, advice));
    if let Some(assigned) = assigned_name(node) {
        let message =
            format!("the site has been renamed to `{assigned}`, and this node still runs as `{name}`");
        return warning(message, "restart the node, unless it does so by itself within a minute");
    }
    let config = node.operator().config();
    if let Some(host) = waiting_host_name(node) {
        let saved = config.saved_scope_host_name().filter(|it| Some(it) != member.saved_host_name.as_ref());
        let next = Some(host).filter(|host| host != name).or(saved).filter(|next| next != name)?;
        let message = format!(
            "the host name has changed to `{next}`, but this board asks for `{name}` until it is restarted"
        );
        return warning(
            message,
            "run `systemctl restart macula`, or reboot if only /etc/hostname has changed",
        );
    }
    let roles = own_claims(node).roles;
    let reported = reported_name(&roles);
    // A board that an operator has named may keep the host name of its image, or that under which it has enrolled.
    let host = config.scope_host_name().filter(|host| {
        (reported.is_some() || is_renamed(&roles))
            && !is_default_host_name(host)
            && !member.names.iter().any(|name| name.eq_ignore_ascii_case(host))
    });
    match host {
        Some(host) => warning(
            format!("this board is the site `{name}`, although its host name is `{host}`"),
            &format!(
                "run `macula_ctl sites rename {name} {host}` at the server, or set the host name to `{name}`"
            ),
        ),
        None if reported.is_some_and(is_default_host_name) => warning(
            format!(
                "the site's name `{name}` is the default host name of an image, which the next board will have too"
            ),
            &format!("run `macula_ctl sites rename {name} NEW` at the server"),
        ),
        None => {
            let ignored = config.scope.name.as_deref().filter(|configured| *configured != name)?;
            Some(Finding::ok(
                NAME,
                format!("the site was renamed to `{name}`, which overrides `scope.name = \"{ignored}\"`"),
            ))
        }
    }
}

/// Lists the sites for a server, whose own health they do not affect.
fn sites_with_default_names(node: &Node) -> Option<HealthFinding> {
    if !node.inner.sites.has_key() {
        return None;
    }
    let members = node.inner.trust_store.members();
    let names = members.iter().filter_map(|(_, claims)| reported_name(&claims.roles));
    let commands: Vec<String> = names
        .filter(|name| is_default_host_name(name))
        .take(NAMED_MAX)
        .map(|name| format!("`macula_ctl sites rename {name} NEW`"))
        .collect();
    let message = format!("a site has the default host name of an image: run {}", commands.join(", "));
    (!commands.is_empty()).then(|| Finding::ok(NAME, message))
}
