//! Tells whether the site that a topic names has got an acknowledged message.

use macula::pubsub::spelling::canonical;
use macula_console::api::{Acknowledged, Site};

use super::{filter, prefix};
use crate::client::Client;

/// Returns a line about the site in `topic`, if this node has sites. Failed requests are ignored, since the publish is over.
pub(crate) async fn describe_recipient(
    client: &Client,
    topic: &str,
    result: &Acknowledged,
) -> Option<String> {
    let prefix = canonical(&prefix(client).await.ok()?).to_string();
    let topic = canonical(topic);
    let name = topic.strip_prefix(&prefix)?.strip_prefix('.')?.split('.').next()?;
    describe(&filter::all(client, true).await.ok()?, name, result)
}

/// `name` is a level of a topic in its canonical spelling.
fn describe(sites: &[Site], name: &str, result: &Acknowledged) -> Option<String> {
    if sites.iter().all(|site| site.scope.is_none()) {
        return None;
    }
    let is_named = |scope: &String| canonical(&format!("{scope}/x")).strip_suffix(".x") == Some(name);
    let boards: Vec<&Site> =
        sites.iter().filter(|site| site.scope.iter().chain(&site.former_scopes).any(is_named)).collect();
    let Some(site) = boards.first() else {
        return Some(format!("warning: no site is named `{name}`, so none gets it; see `macula_ctl sites`"));
    };
    let label = site.label().unwrap_or(name);
    let is_among = |nodes: &[String]| boards.iter().any(|board| nodes.contains(&board.id));
    let silent = boards.iter().find(|board| result.missed.iter().any(|missed| missed.node == board.id));
    let is_in_group = boards.iter().any(|board| result.groups.values().any(|node| *node == board.id));
    if is_among(&result.taken) || is_in_group {
        Some(format!("the site {label} has it"))
    } else if is_among(&result.queued) || boards.iter().any(|board| board.is_self) {
        None
    } else if let Some(board) = silent {
        Some(match board.backlog.messages {
            0 => format!("warning: {label} has not answered, and the message is not stored for it"),
            _ => format!("{label} has not answered; the outbox keeps it for the site's persistent sessions"),
        })
    } else {
        Some(format!(
            "warning: {label} does not get the message, because its `scope.import` lacks the topic or no client there subscribes to it"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_only_the_server_has_taken_does_not_look_delivered() {
        let van = serde_json::json!({
            "id": "a1", "scope": "van", "is_self": false, "state": "alive", "last_seen_is_approximate": false,
            "backlog": {"messages": 0, "bytes": 0}, "failed_checks": [], "failing_plugins": [],
        });
        let van: Site = serde_json::from_value(van).unwrap();
        let said = |name, taken: &str| {
            let result = serde_json::json!({
                "complete": true, "taken": [taken], "queued": [], "missed": [], "groups": {}, "unserved": [], "unnamed": 0, "unresolved": 0,
            });
            describe(std::slice::from_ref(&van), name, &serde_json::from_value(result).unwrap()).unwrap()
        };
        assert_eq!(said("van", "a1"), "the site van has it");
        assert!(said("van", "server").contains("`scope.import`"));
        assert!(said("vna", "server").contains("no site is named `vna`"));
    }
}
