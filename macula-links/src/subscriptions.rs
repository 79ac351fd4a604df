//! Names of the durable subscriptions that links own, and their deletion.
//!
//! A dialled link owns `macula-link.to.NAME`, an accepted link owns `macula-link.from.USER.ID`, and a bridge
//! owns `macula-link.bridge.NAME`.

use macula::pubsub::durable::Backlog;
use macula::{Node, Realm};
use macula_gateway_core::hub::Hub;
use macula_proto::report;

use crate::snapshot;

const DIALLED: &str = "macula-link.to.";
const BRIDGE: &str = "macula-link.bridge.";
const ACCEPTED: &str = "macula-link.from.";

/// Returns the subscription name of the dialled link `link`.
pub(crate) fn dialled_name(link: &str) -> String {
    format!("{DIALLED}{}", escape(link))
}

/// Returns the subscription name of a link that `user` has dialled.
pub(crate) fn accepted_name(user: &str, id: u64) -> String {
    format!("{ACCEPTED}{}.{id:016x}", escape(user))
}

/// Returns whether `name` is the subscription of a dialled link.
pub(crate) fn is_dialled(name: &str) -> bool {
    name.starts_with(DIALLED)
}

/// Returns the subscription name of the bridge `bridge`.
pub(crate) fn bridge_name(bridge: &str) -> String {
    format!("{BRIDGE}{}", escape(bridge))
}

/// Returns whether `name` is the subscription of a bridge.
pub(crate) fn is_bridge(name: &str) -> bool {
    name.starts_with(BRIDGE)
}

/// Returns the user of an accepted link's subscription, or `None` for any other subscription.
pub(crate) fn user_of(name: &str) -> Option<String> {
    let (escaped, _id) = name.strip_prefix(ACCEPTED)?.split_once('.')?;
    let mut parts = escaped.split('_');
    let mut user = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2)?;
        user.push(u8::from_str_radix(hex, 16).ok()?);
        user.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(user).ok()
}

/// Returns the backlogs of this node's own subscriptions.
pub(crate) fn local(node: &Node) -> Vec<Backlog> {
    let mut backlogs = node.operator().backlogs();
    backlogs.retain(|backlog| backlog.is_local);
    backlogs
}

/// Deletes a subscription that its link no longer uses, unless it has messages or the policy has parked it.
pub(crate) async fn release(hub: &Hub, realm: &Realm, name: &str) {
    let backlog = hub.node.operator().local_backlog(realm, name);
    if backlog.is_some_and(|backlog| backlog.messages == 0 && backlog.parked.is_none()) {
        delete(hub, realm, name).await;
    }
}

/// Deletes a subscription if it exists. Returns the number of messages that it held on this node.
pub(crate) async fn delete(hub: &Hub, realm: &Realm, name: &str) -> u64 {
    let Some(backlog) = hub.node.operator().local_backlog(realm, name) else { return 0 };
    let deletion = hub.node.operator().delete_durable(realm.clone(), name);
    if let Err(error) = deletion.await {
        tracing::debug!(%error, %name, "could not delete the subscription of a link");
        return 0;
    }
    snapshot::delete_marker(&hub.node, name);
    if backlog.messages > 0 {
        report!(
            hub.events,
            Warn,
            "link_dropped",
            "deleted the queue of a link that has expired, or whose user was removed",
            link = name,
            messages = backlog.messages
        );
    }
    backlog.messages
}

/// Turns `text` into one name segment. Each byte other than a letter, a digit or `-` becomes `_` and two hex
/// digits.
fn escape(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' => char::from(byte).to_string(),
        _ => format!("_{byte:02x}"),
    };
    text.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_recovered_from_the_name() {
        for user in ["house", "a.b", "a_2eb", "_", "jürgen@example.org"] {
            let name = accepted_name(user, 7);
            name.parse::<macula::Name>().unwrap();
            assert_eq!(user_of(&name).as_deref(), Some(user));
        }
        assert!(
            [DIALLED, BRIDGE, ACCEPTED].iter().all(|it| it.starts_with(macula::pubsub::durable::LINK_PREFIX))
        );
        assert_eq!(user_of(&dialled_name("house")), None);
        assert_eq!(user_of("gateway.house.archive"), None);
    }
}
