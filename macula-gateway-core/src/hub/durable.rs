//! Names, rights and the quota of clients' durable subscriptions.
//!
//! The subscription `archive` of the user `anna` is the node's subscription `gateway.anna.archive`.

use std::collections::BTreeSet;

use macula::authorization::Right;
use macula::pubsub::durable::{Backlog, DurableError, SUBSCRIPTIONS_MAX};
use macula::{Error, Name};
use macula_gateway_clients::client::Client;
use macula_gateway_clients::error::Forbidden;
use macula_gateway_clients::users::{ANONYMOUS, Access};
use macula_http::{ErrorCode, Failure, messaging};
use macula_proto::erase::boxed;
use parking_lot::Mutex;

use crate::hub::Hub;

/// Permission to attach to a subscription. Hold it until the subscription exists.
pub struct Admitted<'a> {
    /// The subscription's name on the node.
    pub name: Name,
    /// The subscription's backlog, or `None` if it does not exist yet.
    pub backlog: Option<Backlog>,
    reservations: &'a Mutex<Vec<Name>>,
}

impl Hub {
    /// Checks that the client may attach to its subscription `name`, and create it if necessary.
    pub fn admit_durable(&self, client: &Client, name: &str, pattern: &str) -> Result<Admitted<'_>, Failure> {
        let name = scoped_name(client.user(), name)?;
        check_rights(client, pattern)?;
        let reservations = &self.durable_reservations;
        let mut reserved = reservations.lock();
        let backlog = self.node.operator().local_backlog(&self.node.realm(), name.as_str());
        if backlog.is_none() {
            let backlogs = self.local_backlogs();
            let existing = backlogs.iter().map(|backlog| backlog.name.as_str());
            let mut names: BTreeSet<&str> = existing.chain(reserved.iter().map(Name::as_str)).collect();
            names.remove(name.as_str());
            let share_percent = self.node.operator().config().gateway.user_share_percent;
            check_quota(client.user(), &names, share_percent)?;
            reserved.push(name.clone());
        }
        Ok(Admitted { name, backlog, reservations })
    }

    /// Waits until the policy no longer allows the client to subscribe durably to `pattern`.
    pub async fn until_forbidden(&self, client: &Client, pattern: &str) -> Forbidden {
        self.until_denied(|| check_rights(client, pattern)).await
    }

    /// Repeats `check` after each change of the policy, until it fails.
    pub async fn until_denied(&self, check: impl Fn() -> Result<(), Forbidden>) -> Forbidden {
        loop {
            let changed = self.policy_changed.notified();
            if let Err(forbidden) = check() {
                return forbidden;
            }
            changed.await;
        }
    }

    /// Returns the subscriptions of the client's user, under the names that the user gave them.
    pub fn durable_backlogs(&self, client: &Client) -> Vec<Backlog> {
        let prefix = prefix(client.user());
        let own = |mut backlog: Backlog| {
            backlog.name = backlog.name.strip_prefix(prefix.as_str())?.to_owned();
            backlog.patterns.iter_mut().for_each(|it| *it = self.namespace.local(it).to_owned());
            Some(backlog)
        };
        self.local_backlogs().into_iter().filter_map(own).collect()
    }

    /// Deletes the client's subscription `name`, and returns whether it existed. This needs no right, so that a
    /// user can remove a subscription that the policy no longer allows.
    pub async fn delete_durable(&self, client: &Client, name: &str) -> Result<bool, Failure> {
        client.check_access(Right::Durable, name)?;
        let name = scoped_name(client.user(), name)?;
        let deletion = self.node.operator().delete_durable(self.node.realm(), name.as_str());
        match deletion.await {
            Ok(()) => Ok(true),
            Err(Error::Durable(DurableError::NotFound(_))) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts deleting the subscriptions of the users that have lost their access since `previous`, which is `None`
    /// when the gateway starts.
    pub(crate) fn delete_revoked_durables(&self, previous: Option<&Access>, access: &Access) {
        let admitted: BTreeSet<String> = access.users().map(prefix).collect();
        let formerly_admitted: BTreeSet<String> =
            previous.into_iter().flat_map(Access::users).map(prefix).collect();
        // At a start, an unlisted user was removed in the meantime, unless it may have signed in with a certificate.
        let accepts_certificates = self.node.operator().config().gateway.client_ca_file.is_some();
        let are_all_listed = access.lists_all_users() && !accepts_certificates;
        let was_admitted = |owner: &str| match previous {
            Some(_) => formerly_admitted.contains(owner),
            // A missing `gateway.anonymous` is no order to delete.
            None => are_all_listed && owner != prefix(ANONYMOUS),
        };
        for Backlog { name, messages, .. } in self.local_backlogs() {
            if !prefix_of(&name).is_some_and(|owner| was_admitted(owner) && !admitted.contains(owner)) {
                continue;
            }
            let deletion = self.node.operator().delete_durable(self.node.realm(), &name);
            self.sessions.host().runtime().spawn(boxed(async move {
                match deletion.await {
                    Ok(()) => tracing::info!(%name, messages, "deleted a durable subscription of a removed user"),
                    Err(error) => tracing::warn!(%name, %error, "could not delete a durable subscription of a removed user"),
                }
            }));
        }
    }

    fn local_backlogs(&self) -> Vec<Backlog> {
        let realm = self.node.realm();
        let mut backlogs = self.node.operator().backlogs();
        backlogs.retain(|backlog| backlog.is_local && backlog.group.is_none() && backlog.realm == realm);
        backlogs
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        if self.backlog.is_none() {
            let mut reserved = self.reservations.lock();
            if let Some(index) = reserved.iter().position(|name| *name == self.name) {
                reserved.swap_remove(index);
            }
        }
    }
}

/// Checks that the client may subscribe durably to `pattern`. Deny rules may overlap it, since each message is
/// [checked](may_read) too.
pub fn check_rights(client: &Client, pattern: &str) -> Result<(), Forbidden> {
    let rights = client.rights();
    for right in [Right::Subscribe, Right::Durable] {
        let is_covered = rights.allows(right, pattern)
            || rights.allowed_parts(right, pattern).iter().any(|part| part == pattern);
        if is_covered { client.check_access(right, pattern)? } else { client.may(right, pattern)? }
    }
    Ok(())
}

/// Returns whether the client may receive a stored message, which may have matched an earlier pattern.
pub fn may_read(client: &Client, topic: &str) -> bool {
    client.rights().allows(Right::Subscribe, topic) && client.rights().allows(Right::Durable, topic)
}

/// Checks that `user` may add a subscription to `names`. As with the other quotas, a user gets a share of the
/// capacity that the others leave free.
fn check_quota(user: &str, names: &BTreeSet<&str>, share_percent: usize) -> Result<(), Failure> {
    let prefix = prefix(user);
    let used = names.iter().filter(|name| name.starts_with(prefix.as_str())).count();
    let room = SUBSCRIPTIONS_MAX.saturating_sub(names.len() - used);
    let limit = (room * share_percent / 100).max(room.min(1));
    if used < limit {
        return Ok(());
    }
    let why =
        format!("the user `{}` has reached its limit of {limit} durable subscriptions", user.escape_debug());
    Err(Failure::new(ErrorCode::Overloaded, why)
        .hint(Some("delete unused subscriptions, or raise `gateway.user_share_percent`")))
}

/// Returns the node's name for a subscription of `user`.
fn scoped_name(user: &str, name: &str) -> Result<Name, Failure> {
    let name = messaging::name(name)?;
    messaging::name(&format!("{}{name}", prefix(user)))
}

/// Returns `gateway.USER.`. The user name becomes one segment, in which each byte other than a letter, a digit
/// or `-` is written as `_` and two hex digits.
fn prefix(user: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' => char::from(byte).to_string(),
        _ => format!("_{byte:02x}"),
    };
    format!("gateway.{}.", user.bytes().map(escape).collect::<String>())
}

/// Returns the [`prefix`] with which a subscription's name starts, or `None` if it belongs to no user.
fn prefix_of(name: &str) -> Option<&str> {
    let (_, own_name) = name.strip_prefix("gateway.")?.split_once('.')?;
    name.strip_suffix(own_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_users_never_share_a_name() {
        let scoped = |user, name| scoped_name(user, name).unwrap().to_string();
        assert_eq!(scoped("a", "b.c"), "gateway.a.b.c");
        assert_eq!(scoped("a.b", "c"), "gateway.a_2eb.c");
        assert_eq!(scoped("a_2eb", "c"), "gateway.a_5f2eb.c");
    }

    #[test]
    fn a_user_at_its_limit_leaves_room_for_others() {
        let owned: Vec<String> = (0..900).map(|number| format!("gateway.anna.{number}")).collect();
        let mut names: BTreeSet<&str> = owned.iter().map(String::as_str).collect();
        assert!(check_quota("anna", &names, 90).is_err());
        assert!(check_quota("ann", &names, 90).is_ok());
        names.pop_first();
        assert!(check_quota("anna", &names, 90).is_ok());
    }
}
