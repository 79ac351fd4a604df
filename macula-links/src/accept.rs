//! Accepts links from other meshes. The dialling side signs in as a client and is subject to the policy.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use macula::authorization::{Principal, Right};
use macula::diagnostics::expiry_forecast;
use macula::gateway::MeshLink;
use macula::pubsub::Pattern;
use macula::pubsub::durable::{Backlog, DropReason};
use macula::{Name, Node, Realm};
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_gateway_core::users::{ANONYMOUS, Credential};
use macula_gateway_core::websocket::WebSocket;
use macula_http::progress::Progress;
use macula_proto::erase::boxed;
use macula_proto::report;
use macula_proto::sort::CollectTree as _;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use crate::calls::Procedures;
use crate::context::LinkContext;
use crate::endpoint::{LinkEndpoint, SIGNED_OUT};
use crate::frame::{Frame, Hello};
use crate::permit::Permit;
use crate::scope::{LinkScope, NAMES_MAX};
use crate::status::Status;
use crate::wire::Wire;
use crate::{Links, subscriptions};

/// Time allowed for the dialling side to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a disconnected link is kept if it has no queue on disk, or if it has no [id](Hello::link_id) and
/// so cannot be recognized after a restart. Other links are kept for `durable.expiry`.
const SHORT_EXPIRY: Duration = Duration::from_secs(60 * 60);

/// Maximum number of accepted links, including disconnected ones.
const LINKS_MAX: usize = 256;

/// How long a link must be down before a new link may replace it.
const IDLE_MIN: Duration = Duration::from_secs(60);

/// Prefix of the internal procedures that gateways call on each other (an escaped `$`).
const INNER: &str = "-_24";

/// Inbound links from other meshes.
#[derive(Default)]
pub(crate) struct Accepted {
    /// The running links, by subscription name.
    links: Mutex<HashMap<String, AcceptedLink>>,
    /// Removed users whose subscriptions have not been deleted yet.
    removed_users: Mutex<HashSet<String>>,
    /// Held while a link is created or a subscription is deleted.
    changing: tokio::sync::Mutex<()>,
}

/// Handle to a running link. The link stops when the handle is dropped or the link expires.
struct AcceptedLink {
    user: Arc<str>,
    realm: Realm,
    /// The dialling side's hello, without the fields that vary between connections.
    settings: Hello,
    arrivals: mpsc::Sender<IncomingConnection>,
    status: Arc<Status>,
}

/// A new connection for an accepted link.
struct IncomingConnection {
    client: Arc<Client>,
    hello: Hello,
    wire: Wire,
    /// Dropped when the connection ends. Its receiver is dropped to force a close.
    over: oneshot::Sender<()>,
}

/// The validated contents of a hello.
struct LinkRequest {
    realm: Realm,
    scope: LinkScope,
    permit: Permit,
}

/// Serves one connection of a link until it closes.
pub async fn accept(hub: Arc<Hub>, client: Arc<Client>, socket: WebSocket, progress: Progress) {
    let mut wire = Wire::new(socket, progress);
    let Ok(Ok(Frame { hello: Some(hello), .. })) = timeout(HELLO_TIMEOUT, wire.reader.next()).await else {
        return;
    };
    if hello.is_removed {
        hub.service::<Links>().accepted.remove(&hub, &subscription_name(&client, &hello)).await;
        wire.writer.refuse("the link was removed".into()).await;
        return;
    }
    let request = LinkRequest::read(&hub.node, &hello, client.user());
    let request = request.and_then(|request| request.permit.check().map(|()| request));
    let request = match request {
        Ok(request) => request,
        Err(why) => {
            hub.metrics.note_forbidden();
            wire.writer.refuse(why).await;
            return;
        }
    };
    let (over, is_over) = oneshot::channel();
    let arrival = IncomingConnection { client, hello, wire, over };
    if let Err((mut wire, why)) = hub.service::<Links>().accepted.attach(&hub, request, arrival).await {
        wire.writer.refuse(why).await;
    }
    // Completes when the link drops the sender.
    let _ = is_over.await;
}

fn subscription_name(client: &Client, hello: &Hello) -> String {
    let id = if hello.link_id == 0 { hello.run } else { hello.link_id };
    subscriptions::accepted_name(client.user(), id)
}

fn belongs_to(name: &str, user: &str) -> bool {
    subscriptions::user_of(name).as_deref() == Some(user)
}

/// Returns whether the users file no longer has `user`. Anonymous users and those with a certificate never were in it.
fn was_removed(hub: &Hub, user: &str) -> bool {
    let access = hub.users.access();
    user != ANONYMOUS
        && hub.node.operator().config().gateway.client_ca_file.is_none()
        && access.lists_all_users()
        && access.revocation(user, Credential::Listed).is_some()
}

/// Returns the per-user link limit: `share_percent` of the capacity not used by other users.
fn user_limit(used_by_others: usize, share_percent: usize) -> usize {
    let room = LINKS_MAX.saturating_sub(used_by_others);
    (room * share_percent / 100).max(room.min(1))
}

impl Accepted {
    /// Hands a connection to its running link, or starts the link.
    async fn attach(
        &self,
        hub: &Arc<Hub>,
        request: LinkRequest,
        arrival: IncomingConnection,
    ) -> Result<(), (Box<Wire>, String)> {
        let _changing = self.changing.lock().await;
        // Delete obsolete queues first, so that a user who was removed and re-added does not inherit the old queue.
        self.delete_obsolete_locked(hub).await;
        let name = subscription_name(&arrival.client, &arrival.hello);
        let settings = Hello { run: 0, is_resumed: false, ..arrival.hello.clone() };
        let running = self
            .links
            .lock()
            .get(&name)
            .filter(|link| link.settings == settings)
            .map(|link| link.arrivals.clone());
        let arrival = match running {
            None => arrival,
            Some(arrivals) => match arrivals.try_send(arrival) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(arrival)) => arrival,
                Err(TrySendError::Full(arrival)) => {
                    return Err((
                        Box::new(arrival.wire),
                        "another connection of this link is being accepted".into(),
                    ));
                }
            },
        };
        let user = arrival.client.user().clone();
        if let Err(why) = self.make_room(hub, &name, &user).await {
            return Err((Box::new(arrival.wire), why));
        }
        let is_transient = arrival.hello.link_id == 0;
        let status = Arc::new(Status::new(&user, arrival.client.from.to_string()));
        let LinkRequest { realm, scope, permit } = request;
        let (arrivals, arriving) = mpsc::channel(1);
        let link = AcceptedLink { user, realm: realm.clone(), settings, arrivals, status: status.clone() };
        self.links.lock().insert(name.clone(), link);
        let context = Arc::new(LinkContext {
            hub: hub.clone(),
            realm,
            name,
            is_transient,
            scope,
            permit,
            status,
            progress: None,
        });
        match LinkEndpoint::open(&context).await {
            Ok(end) => {
                tokio::spawn(boxed(serve(end, arrival, arriving)));
                Ok(())
            }
            Err(error) => Err((Box::new(arrival.wire), format!("the remote node refused the link: {error}"))),
        }
    }

    /// Stops the link `name` if it is running, and checks that it may start. A new link that exceeds its user's
    /// share replaces an idle link of that user, if there is one.
    async fn make_room(&self, hub: &Hub, name: &str, user: &str) -> Result<(), String> {
        let names = self.names(&hub.node);
        self.links.lock().remove(name);
        let used = names.iter().filter(|other| belongs_to(other, user)).count();
        let limit = user_limit(names.len() - used, hub.node.operator().config().gateway.user_share_percent);
        if names.contains(name) || used < limit {
            return Ok(());
        }
        let Some(idle) = self.longest_idle(&hub.node, user) else {
            return Err(format!(
                "the user has reached its limit of {limit} links, which is its `gateway.user_share_percent` of \
                 {LINKS_MAX}"
            ));
        };
        report!(
            hub.events,
            Warn,
            "link_dropped",
            "deleted an idle link to make room for a new one",
            link = idle.as_str()
        );
        self.remove_locked(hub, &idle).await;
        Ok(())
    }

    /// Returns the names of all accepted links, including those that have not reconnected since this node started.
    fn names(&self, node: &Node) -> HashSet<String> {
        let stored = subscriptions::local(node).into_iter().map(|backlog| backlog.name);
        let mut names: HashSet<String> =
            stored.filter(|name| subscriptions::user_of(name).is_some()).collect();
        let mut links = self.links.lock();
        links.retain(|_, link| !link.arrivals.is_closed());
        names.extend(links.keys().cloned());
        names
    }

    /// Returns the link of `user` that has been down the longest, ignoring links with queued messages.
    fn longest_idle(&self, node: &Node, user: &str) -> Option<String> {
        let stored = subscriptions::local(node);
        let links = self.links.lock();
        let running = links.iter().filter_map(|(name, link)| {
            let info = link.status.info();
            (info.trouble.is_some() && info.waiting == 0).then_some((info.since, name))
        });
        let stopped =
            stored.iter().filter(|backlog| backlog.messages == 0 && !links.contains_key(&backlog.name));
        let idle = running.chain(stopped.map(|backlog| (backlog.idle, &backlog.name)));
        let longest = idle.filter(|(down, name)| *down >= IDLE_MIN && belongs_to(name, user)).max();
        longest.map(|(_, name)| name.clone())
    }

    /// Ends a link that the dialling side has removed, and deletes its queue if that is empty.
    async fn remove(&self, hub: &Hub, name: &str) {
        let _changing = self.changing.lock().await;
        self.remove_locked(hub, name).await;
    }

    async fn remove_locked(&self, hub: &Hub, name: &str) {
        self.links.lock().remove(name);
        for realm in hub.node.operator().realms() {
            subscriptions::release(hub, &realm, name).await;
        }
    }

    /// Ends the links of a removed user. Their queues are deleted before the user can connect again.
    pub(crate) fn end(&self, user: &str) {
        self.removed_users.lock().insert(user.into());
        self.links.lock().retain(|_, link| &*link.user != user);
    }

    /// Deletes the subscriptions of users that were removed, and the empty ones of users without the right `durable`.
    pub(crate) async fn delete_obsolete(&self, hub: &Hub) {
        // Skip the cleanup if a change is in progress. The next refresh retries it.
        if let Ok(_changing) = self.changing.try_lock() {
            self.delete_obsolete_locked(hub).await;
        }
    }

    async fn delete_obsolete_locked(&self, hub: &Hub) {
        let removed_users = std::mem::take(&mut *self.removed_users.lock());
        for backlog in subscriptions::local(&hub.node) {
            let Some(user) = subscriptions::user_of(&backlog.name) else { continue };
            let is_running =
                self.links.lock().get(&backlog.name).is_some_and(|link| !link.arrivals.is_closed());
            if removed_users.contains(&user) || (!is_running && was_removed(hub, &user)) {
                subscriptions::delete(hub, &backlog.realm, &backlog.name).await;
            } else if self.is_obsolete(hub, &user, &backlog) {
                subscriptions::release(hub, &backlog.realm, &backlog.name).await;
            }
        }
    }

    fn is_obsolete(&self, hub: &Hub, user: &str, backlog: &Backlog) -> bool {
        // A running link enforces the policy itself, so only check its realm.
        if let Some(link) = self.links.lock().get(&backlog.name).filter(|link| !link.arrivals.is_closed()) {
            return link.realm != backlog.realm;
        }
        let principal = Principal::User(user.into());
        let may_store = |pattern: &String| {
            hub.node.operator().allows(&principal, &backlog.realm, Right::Durable, pattern)
        };
        !backlog.patterns.iter().all(may_store)
    }

    /// Returns the status of every running link, followed by those that have a queue but have not reconnected.
    pub(crate) fn all(&self, node: &Node) -> Vec<MeshLink> {
        let mut stored = subscriptions::local(node);
        let mut running = Vec::new();
        for (name, link) in self.links.lock().iter().filter(|(_, link)| !link.arrivals.is_closed()) {
            stored.retain(|backlog| backlog.name != *name);
            running.push(link.status.clone());
        }
        running.iter().map(|status| status.info()).chain(stored.iter().filter_map(stored_link)).collect()
    }

    /// Describes the stored queues that will soon expire with their disconnected links. The node's own check misses them,
    /// because a link that waits for a connection still counts as a consumer.
    pub(crate) fn expiring(&self, node: &Node) -> Vec<String> {
        let expiry = node.operator().config().durable.expiry;
        let describe = |backlog: Backlog| {
            let status = self.links.lock().get(&backlog.name)?.status.clone();
            let down_for = Some(status.info()).filter(|link| link.trouble.is_some())?.since;
            let forecast = expiry_forecast(backlog.messages, down_for, expiry)?;
            Some(format!("the link from `{}` is down, and its queue {forecast}", status.name()))
        };
        subscriptions::local(node).into_iter().filter_map(describe).collect()
    }
}

/// Returns the status of a link that is not running, or `None` if `backlog` is not an accepted link's queue.
fn stored_link(backlog: &Backlog) -> Option<MeshLink> {
    let mut info = MeshLink::new(&subscriptions::user_of(&backlog.name)?, "unknown");
    info.trouble = Some("waiting for the other mesh to reconnect".into());
    info.since = backlog.idle;
    info.waiting = backlog.messages;
    info.dropped = backlog.dropped;
    Some(info)
}

/// Serves a link across reconnections, until it is stopped or expires.
async fn serve(
    mut end: LinkEndpoint,
    first: IncomingConnection,
    mut arriving: mpsc::Receiver<IncomingConnection>,
) {
    let link = end.link.clone();
    let mut next = Some(first);
    while let Some(IncomingConnection { client, hello: peer, mut wire, mut over }) = next.take() {
        let hello = end.hello(Hello { wants_echoes: true, ..Hello::default() });
        let mut hello = Frame { hello: Some(hello), ..Frame::default() };
        let talking = async {
            match wire.writer.write(&mut hello).await {
                Ok(()) => end.exchange(&mut wire, &peer, client.ended()).await,
                Err(why) => why,
            }
        };
        let why = tokio::select! {
            biased;
            () = client.ended().cancelled() => SIGNED_OUT.into(),
            () = over.closed() => "the port was closed".into(),
            newer = arriving.recv() => {
                next = newer;
                "replaced by a new connection".into()
            }
            why = talking => why,
        };
        end.inbox.save();
        let why = match client.revocation() {
            Some(revocation) => wire.writer.refuse(revocation.to_string()).await,
            None => why,
        };
        link.status.down(&why);
        drop((wire, client, over));
        if next.is_some() {
            continue;
        }
        let arrival = link.hub.stop.run_until_cancelled(reconnection(&link, &mut arriving));
        let arrival = end.outbox.while_down(arrival).await;
        next = match arrival {
            None => return,
            Some(Ok(arrival)) => arrival,
            Some(Err(_expired)) => expire(&link, &mut arriving).await,
        };
    }
    end.inbox.forget();
}

/// Waits for the next connection of a link until the link expires. Its [`expiry`] may grow in the meantime.
async fn reconnection(
    link: &LinkContext,
    arriving: &mut mpsc::Receiver<IncomingConnection>,
) -> Result<Option<IncomingConnection>, Elapsed> {
    let down_since = Instant::now();
    let remaining = || expiry(link).saturating_sub(down_since.elapsed());
    loop {
        let arrival = timeout(remaining(), arriving.recv()).await;
        if arrival.is_ok() || remaining().is_zero() {
            return arrival;
        }
    }
}

/// Returns how long a disconnected link is kept. A parked queue counts, although the link queues in memory meanwhile.
fn expiry(link: &LinkContext) -> Duration {
    let has_stored_queue = link.hub.node.operator().local_backlog(&link.realm, &link.name).is_some();
    let is_persistent = !link.is_transient && (has_stored_queue || link.scope.sent.is_empty());
    if is_persistent { link.hub.node.operator().config().durable.expiry } else { SHORT_EXPIRY }
}

/// Deletes an expired link's queue, unless the link has just been replaced or a new connection has arrived.
/// Returns the new connection, if any.
async fn expire(
    link: &LinkContext,
    arriving: &mut mpsc::Receiver<IncomingConnection>,
) -> Option<IncomingConnection> {
    let _changing = link.hub.service::<Links>().accepted.changing.lock().await;
    let arrival = arriving.try_recv().ok();
    if arrival.is_none() && !arriving.is_closed() {
        arriving.close();
        if let Some(backlog) = link.hub.node.operator().local_backlog(&link.realm, &link.name) {
            link.hub.node.operator().record_loss(&link.name, DropReason::Expired, backlog.messages);
        }
        subscriptions::delete(&link.hub, &link.realm, &link.name).await;
    }
    arrival
}

impl LinkRequest {
    fn read(node: &Node, hello: &Hello, user: &str) -> Result<Self, String> {
        let realm = if hello.realm.is_empty() { Ok(node.realm()) } else { hello.realm.parse() };
        let realm = realm.map_err(|error| error.to_string())?;
        if !node.operator().realms().contains(&realm) {
            return Err(format!("the remote node is not in the realm `{realm}`"));
        }
        let Hello { receives, sends, offers, calls, .. } = hello;
        if [receives, sends, offers, calls].iter().any(|names| names.len() > NAMES_MAX) {
            return Err(format!("a link can have at most {NAMES_MAX} patterns or procedures in each list"));
        }
        let patterns = |texts: &[String]| {
            let patterns = texts.iter().map(|text| text.parse::<Pattern>());
            patterns.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())
        };
        if let Some(inner) = offers.iter().chain(calls).find(|name| name.starts_with(INNER)) {
            return Err(format!("`{inner}` is an internal procedure"));
        }
        let names = |texts: &[String]| {
            let names = texts.iter().map(|text| text.parse::<Name>().map(|name| (name, text.clone())));
            names.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())
        };
        let used = names(offers)?.into_iter().collect_tree();
        let open = names(calls)?.into_iter().map(|(name, text)| (text, name)).collect_tree();
        let scope = LinkScope {
            sent: patterns(receives)?,
            received: patterns(sends)?,
            procedures: Procedures { used, open },
            ..LinkScope::default()
        };
        let permit = Permit::new(node, &realm, &scope, Some(user));
        Ok(Self { realm, scope, permit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_leaves_links_for_others() {
        assert_eq!(user_limit(0, 90), 230);
        assert_eq!(user_limit(230, 90), 23);
        assert_eq!(user_limit(LINKS_MAX - 1, 90), 1);
        assert_eq!(user_limit(LINKS_MAX, 100), 0);
    }
}
