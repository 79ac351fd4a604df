//! Accepts links from other meshes. The dialling side signs in as a client and is subject to the policy.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use macula::pubsub::Pattern;
use macula::{Name, Node, Realm};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::calls::Procedures;
use super::endpoint::{LinkEndpoint, LinkScope, SIGNED_OUT};
use super::frame::{Frame, Hello};
use super::permit::Permit;
use super::status::Status;
use super::wire::Wire;
use crate::client::Client;
use crate::http::WebSocket;
use crate::hub::Hub;
use crate::progress::Progress;

/// Time allowed for the dialling side to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for which messages are queued for a disconnected link.
const SESSION_EXPIRY: Duration = Duration::from_secs(60);

/// Maximum number of accepted links, including disconnected ones.
const LINKS_MAX: usize = 256;

/// Maximum number of patterns or procedures in each list of a link.
pub(super) const NAMES_MAX: usize = 256;

/// Prefix of the internal procedures that gateways call on each other (an escaped `$`).
const INNER: &str = "-_24";

/// Accepted links, keyed by user and [run](Hello::run).
#[derive(Default)]
pub(super) struct Accepted(Mutex<HashMap<(Arc<str>, u64), AcceptedLink>>);

struct AcceptedLink {
    arrivals: mpsc::Sender<IncomingConnection>,
    status: Arc<Status>,
}

/// A new connection for an accepted link.
struct IncomingConnection {
    client: Arc<Client>,
    /// The peer's run id.
    run: u64,
    wire: Wire,
    /// Dropped when the connection ends. Its receiver is dropped to force a close.
    over: oneshot::Sender<()>,
}

/// The validated contents of a hello.
struct LinkRequest {
    realm: Realm,
    scope: LinkScope,
    permit: Arc<Permit>,
}

/// Serves one connection of a link until it closes.
pub(crate) async fn accept(hub: Arc<Hub>, client: Arc<Client>, socket: WebSocket, progress: Progress) {
    let mut wire = Wire::new(socket, progress);
    let Ok(Ok(Frame { hello: Some(hello), .. })) = timeout(HELLO_TIMEOUT, wire.reader.next()).await else {
        return;
    };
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
    let arrival = IncomingConnection { client, run: hello.run, wire, over };
    if let Err((mut wire, why)) = hub.links.accepted.attach(&hub, request, arrival).await {
        wire.writer.refuse(why).await;
    }
    // Completes when the link drops the sender.
    let _ = is_over.await;
}

impl Accepted {
    /// Hands a connection to its existing link, or creates the link.
    async fn attach(
        &self,
        hub: &Arc<Hub>,
        request: LinkRequest,
        arrival: IncomingConnection,
    ) -> Result<(), (Wire, String)> {
        let user = arrival.client.user().clone();
        let run = arrival.run;
        let known = self.0.lock().get(&(user.clone(), run)).map(|known| known.arrivals.clone());
        let arrival = match known {
            None => arrival,
            Some(known) => match known.send(arrival).await {
                Ok(()) => return Ok(()),
                Err(mpsc::error::SendError(arrival)) => arrival,
            },
        };
        let status = Arc::new(Status::new(&user, arrival.client.from.to_string()));
        let end =
            LinkEndpoint::open(hub, &request.realm, request.scope, request.permit, status.clone()).await;
        let end = match end {
            Ok(end) => end,
            Err(error) => return Err((arrival.wire, format!("the remote node refused the link: {error}"))),
        };
        let (arrivals, arriving) = mpsc::channel(1);
        {
            let mut all = self.0.lock();
            all.retain(|_, known| !known.arrivals.is_closed());
            if all.len() >= LINKS_MAX {
                return Err((arrival.wire, format!("the limit of {LINKS_MAX} links has been reached")));
            }
            all.insert((user, run), AcceptedLink { arrivals, status });
        }
        tokio::spawn(serve(end, arrival, arriving));
        Ok(())
    }

    /// Ends the links of a user, and discards what is queued for them.
    pub(super) fn end(&self, user: &str) {
        self.0.lock().retain(|(owner, _), _| &**owner != user);
    }

    /// Returns the status of every link that has not expired.
    pub(super) fn all(&self) -> Vec<Arc<Status>> {
        let all = self.0.lock();
        all.values().filter(|known| !known.arrivals.is_closed()).map(|known| known.status.clone()).collect()
    }
}

/// Serves a link across reconnections, until it has been disconnected for [`SESSION_EXPIRY`].
async fn serve(
    mut end: LinkEndpoint,
    first: IncomingConnection,
    mut arriving: mpsc::Receiver<IncomingConnection>,
) {
    let mut next = Some(first);
    while let Some(IncomingConnection { client, run, mut wire, mut over }) = next.take() {
        let hello = Hello { run: end.run, ..Hello::default() };
        let mut hello = Frame { hello: Some(hello), ..Frame::default() };
        let talking = async {
            match wire.writer.write(&mut hello).await {
                Ok(()) => end.exchange(&mut wire, run, client.ended()).await,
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
        let why = match client.revocation() {
            Some(revocation) => wire.writer.refuse(revocation.to_string()).await,
            None => why,
        };
        end.status.down(&why);
        drop((wire, client, over));
        if next.is_none() {
            next = end.outbox.while_away(timeout(SESSION_EXPIRY, arriving.recv())).await.ok().flatten();
        }
    }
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
        let used = names(offers)?.into_iter().collect();
        let open = names(calls)?.into_iter().map(|(name, text)| (text, name)).collect();
        let scope = LinkScope {
            sent: patterns(receives)?,
            received: patterns(sends)?,
            procedures: Procedures { used, open },
            ..LinkScope::default()
        };
        let permit = Arc::new(Permit::new(node, &realm, &scope, Some(user)));
        Ok(Self { realm, scope, permit })
    }
}
