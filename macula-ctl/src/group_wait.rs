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
mod tests {
    use super::*;

    fn group(changes: &[(&str, serde_json::Value)]) -> Group {
        let mut group = serde_json::json!({
            "realm": "home", "group": "1", "leader": "a", "voters": ["a", "b", "c"], "silent": [], "has_majority": true,
            "learners": [], "role": "client", "recovering": false,
        });
        for (name, value) in changes {
            group[*name] = value.clone();
        }
        serde_json::from_value(group).unwrap()
    }

    #[test]
    fn outage_is_reported_only_for_unavailable_groups() {
        let none = serde_json::Value::Null;
        let no = serde_json::Value::Bool(false);
        assert_eq!(outage(&group(&[("silent", ["c"].into())])), None, "two voters are a majority");
        assert_eq!(outage(&group(&[("unkept", "its disk".into())])), None, "other nodes serve the group");
        for (changes, part) in [
            (&[("group", none.clone())][..], "no group of realm `home`"),
            (&[("leader", none.clone())], "no leader yet"),
            (&[("silent", ["b", "c"].into()), ("leader", none.clone()), ("has_majority", no)], "2 of the 3"),
            (&[("group", none), ("unkept", "its disk".into())], "its disk"),
            (&[("recovering", true.into()), ("grants_in_ms", 1_500.into())], "in 2 s"),
        ] {
            let why = outage(&group(changes)).unwrap();
            assert!(why.contains(part), "{why}");
        }
    }
}
