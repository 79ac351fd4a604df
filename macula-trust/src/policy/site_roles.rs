//! The roles by which a certificate names its site.
//!
//! The certificate of a renamed site has one scope role for each name, from the current to the first, and a role that marks
//! them as such. It is the only record of a renaming, so that reaches every node, backup and restored server with it.

use super::template::{SCOPE_ROLE_PREFIX, certified_scope};
use crate::authority::SEGMENT_ROLE;

/// The role of a site whose name an operator has assigned.
const RENAMED_ROLE: &str = "fleet.renamed";

/// The host names of common images.
const DEFAULT_HOST_NAMES: [&str; 14] = [
    "alarmpi",
    "alpine",
    "archlinux",
    "armbian",
    "beaglebone",
    "buildroot",
    "debian",
    "dietpi",
    "fedora",
    "localhost",
    "odroid",
    "orangepi",
    "raspberrypi",
    "ubuntu",
];

/// Returns whether an operator has assigned the name in a certificate, which then overrides the node's configuration.
pub fn is_renamed(roles: &[String]) -> bool {
    roles.iter().any(|role| role == RENAMED_ROLE)
}

/// Returns the names that a site has had, from the current to the first. The two are equal if it has returned to the first.
pub fn site_names(roles: &[String]) -> impl Iterator<Item = &str> {
    let names = roles.iter().filter_map(|role| role.strip_prefix(SCOPE_ROLE_PREFIX));
    names.filter(|name| !name.is_empty()).take(if is_renamed(roles) { usize::MAX } else { 1 })
}

/// Returns the name that a board has reported with a fleet ticket, unless an operator has renamed it.
pub fn reported_name(roles: &[String]) -> Option<&str> {
    certified_scope(roles).filter(|_| roles.iter().any(|role| role == SEGMENT_ROLE) && !is_renamed(roles))
}

/// Returns whether `name` is the host name of a common image.
pub fn is_default_host_name(name: &str) -> bool {
    DEFAULT_HOST_NAMES.iter().any(|default| default.eq_ignore_ascii_case(name))
}

/// Returns `roles` with the `names` of a renamed site in place of their own.
pub(crate) fn with_site_names(roles: &[String], names: &[&str]) -> Vec<String> {
    let mut renamed: Vec<String> = names.iter().map(|name| format!("{SCOPE_ROLE_PREFIX}{name}")).collect();
    let others = roles.iter().filter(|role| !role.starts_with(SCOPE_ROLE_PREFIX) && *role != RENAMED_ROLE);
    renamed.extend(others.cloned());
    renamed.push(RENAMED_ROLE.into());
    renamed
}

#[cfg(test)]
mod tests {
    use macula_proto::{NodeId, Realm};

    use super::*;
    use crate::policy::{Policy, Principal, Right};

    #[test]
    fn only_a_renamed_site_has_the_rights_of_several_names() {
        let text = "[all_nodes]\npublish = ['sites/{scope}/#']\n[role.'scope.pi']\ndeny_publish = ['sites/{scope}/door']";
        let policy = Policy::parse("policy.toml", text).unwrap();
        let allowed = |roles: &[String]| {
            let node = Principal::Node(NodeId::from_bytes([1; 32]));
            ["sites.van.a", "sites.pi.a", "sites.shop.a", "sites.van.door"]
                .map(|topic| policy.allows(&node, roles, &Realm::default(), Right::Publish, topic))
        };
        assert_eq!(
            allowed(&with_site_names(&["scope.pi".into()], &["van", "pi"])),
            [true, true, false, false]
        );
        assert_eq!(allowed(&["scope.van".into(), "scope.shop".into()]), [true, false, false, true]);
    }
}
