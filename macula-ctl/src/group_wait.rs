//! Tells the user why a command is waiting for a Raft group.

use macula::coordination::FOUNDING_ADVICE;
use macula_console::api::Group;

/// Returns whether a request to `path` needs a working Raft group. Recovering and abandoning a group do not.
pub(crate) fn is_on_group(path: &str) -> bool {
    ["/v1/elections", "/v1/locks", "/v1/logs", "/v1/groups/manage"].iter().any(|part| path.starts_with(part))
}

/// Returns the reason why `group` is unavailable, if it is.
pub(crate) fn outage(group: &Group) -> Option<String> {
    let realm = &group.realm;
    let silent = group.silent.len();
    let voters = group.voters.len();
    let why = match (&group.group, &group.unkept) {
        _ if group.recovering => {
            let left = group.grants_in_ms.map(|left| format!(", in {} s", left.div_ceil(1_000)));
            let left = left.unwrap_or_default();
            format!("the group of realm `{realm}` was recovered, and grants elections and locks later{left}")
        }
        (Some(_), _) if group.has_majority && group.leader.is_some() => return None,
        (_, Some(unkept)) => unkept.clone(),
        (None, _) => format!(
            "no group of realm `{realm}` is found: none has been founded, or none of its members can be reached; {FOUNDING_ADVICE}"
        ),
        _ if group.has_majority => format!("the group of realm `{realm}` has no leader yet"),
        _ => {
            format!(
                "{silent} of the {voters} voters of realm `{realm}` are silent, and the group needs a majority"
            )
        }
    };
    Some(format!("waiting: {why}"))
}

#[cfg(test)]
#[path = "group_wait_test.rs"]
mod tests;
