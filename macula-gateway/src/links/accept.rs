//! The end of a link that was dialled from another mesh: who dials is a client, and the policy says what it may do.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use macula::{Name, Node, Pattern, Realm};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::calls::Procedures;
use super::end::{End, Passing, SIGNED_OUT};
use super::frame::{Frame, Hello};
use super::permit::Permit;
use super::status::Status;
use super::wire::Wire;
use crate::client::Client;
use crate::http::WebSocket;
use crate::hub::Hub;
use crate::progress::Progress;

/// How long the other end may take to say what it wants.
const HELLO_MAX: Duration = Duration::from_secs(15);

/// How long messages are kept for a link that has lost its connection.
const STAYS: Duration = Duration::from_secs(60);

/// Links that others may have here, those that lost their connection included.
const LINKS_MAX: usize = 256;

/// Patterns or procedures of one kind that a link may have.
pub(super) const NAMES_MAX: usize = 256;

/// What the names of procedures begin with that gateways call among themselves.
const INNER: &str = "-_24";

/// The links that others dialled, by user and [run](Hello::run).
#[derive(Default)]
pub(super) struct Accepted(Mutex<HashMap<(Arc<str>, u64), Known>>);

struct Known {
    arrivals: mpsc::Sender<Arrival>,
    status: Arc<Status>,
}

/// A connection for a link.
struct Arrival {
    client: Arc<Client>,
    /// The other end's.
    run: u64,
    wire: Wire,
    /// Dropped once the connection is over; closed if it has to be.
    over: oneshot::Sender<()>,
}

/// What the other end asks for.
struct Wanted {
    realm: Realm,
    passing: Passing,
    permit: Arc<Permit>,
}

/// Serves a connection of a link until it is over.
pub(crate) async fn accept(hub: Arc<Hub>, client: Arc<Client>, socket: WebSocket, progress: Progress) {
    let mut wire = Wire::new(socket, progress);
    let Ok(Ok(Frame { hello: Some(hello), .. })) = timeout(HELLO_MAX, wire.reader.next()).await else {
        return;
    };
    let wanted = Wanted::read(&hub.node, &hello, client.user());
    let wanted = wanted.and_then(|wanted| wanted.permit.check().map(|()| wanted));
    let wanted = match wanted {
        Ok(wanted) => wanted,
        Err(why) => {
            hub.metrics.note_forbidden();
            wire.writer.refuse(why).await;
            return;
        }
    };
    let (over, is_over) = oneshot::channel();
    let arrival = Arrival { client, run: hello.run, wire, over };
    if let Err((mut wire, why)) = hub.links.accepted.pass_on(&hub, wanted, arrival).await {
        wire.writer.refuse(why).await;
    }
    // Its sender is dropped.
    let _ = is_over.await;
}

impl Accepted {
    /// Gives a connection to its link, which may have had others before.
    async fn pass_on(&self, hub: &Arc<Hub>, wanted: Wanted, arrival: Arrival) -> Result<(), (Wire, String)> {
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
        let end = End::open(hub, &wanted.realm, wanted.passing, wanted.permit, status.clone()).await;
        let end = match end {
            Ok(end) => end,
            Err(error) => return Err((arrival.wire, format!("the node there refuses: {error}"))),
        };
        let (arrivals, arriving) = mpsc::channel(1);
        {
            let mut all = self.0.lock();
            all.retain(|_, known| !known.arrivals.is_closed());
            if all.len() >= LINKS_MAX {
                return Err((arrival.wire, format!("there are {LINKS_MAX} links already")));
            }
            all.insert((user, run), Known { arrivals, status });
        }
        tokio::spawn(serve(end, arrival, arriving));
        Ok(())
    }

    /// Ends the links of a user, and discards what is queued for them.
    pub(super) fn end(&self, user: &str) {
        self.0.lock().retain(|(owner, _), _| &**owner != user);
    }

    /// How those fare that are not over.
    pub(super) fn all(&self) -> Vec<Arc<Status>> {
        let all = self.0.lock();
        all.values().filter(|known| !known.arrivals.is_closed()).map(|known| known.status.clone()).collect()
    }
}

/// Serves a link until it has had no connection for a while.
async fn serve(mut end: End, first: Arrival, mut arriving: mpsc::Receiver<Arrival>) {
    let mut next = Some(first);
    while let Some(Arrival { client, run, mut wire, mut over }) = next.take() {
        let hello = Hello { run: end.run, ..Hello::default() };
        let mut hello = Frame { hello: Some(hello), ..Frame::default() };
        let talking = async {
            match wire.writer.write(&mut hello).await {
                Ok(()) => end.talk(&mut wire, run, client.ended()).await,
                Err(why) => why,
            }
        };
        let why = tokio::select! {
            biased;
            () = client.ended().cancelled() => SIGNED_OUT.into(),
            () = over.closed() => "the port was closed".into(),
            newer = arriving.recv() => {
                next = newer;
                "it came again".into()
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
            next = end.outbox.while_away(timeout(STAYS, arriving.recv())).await.ok().flatten();
        }
    }
}

impl Wanted {
    fn read(node: &Node, hello: &Hello, user: &str) -> Result<Self, String> {
        let realm = if hello.realm.is_empty() { Ok(node.realm()) } else { hello.realm.parse() };
        let realm = realm.map_err(|error| error.to_string())?;
        if !node.realms().contains(&realm) {
            return Err(format!("the node there is not in the realm `{realm}`"));
        }
        let Hello { receives, sends, offers, calls, .. } = hello;
        if [receives, sends, offers, calls].iter().any(|names| names.len() > NAMES_MAX) {
            return Err(format!("a link has at most {NAMES_MAX} patterns or procedures of a kind"));
        }
        let patterns = |texts: &[String]| {
            let patterns = texts.iter().map(|text| text.parse::<Pattern>());
            patterns.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())
        };
        if let Some(inner) = offers.iter().chain(calls).find(|name| name.starts_with(INNER)) {
            return Err(format!("`{inner}` is a procedure of nodes among themselves"));
        }
        let names = |texts: &[String]| {
            let names = texts.iter().map(|text| text.parse::<Name>().map(|name| (name, text.clone())));
            names.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())
        };
        let used = names(offers)?.into_iter().collect();
        let open = names(calls)?.into_iter().map(|(name, text)| (text, name)).collect();
        let passing = Passing {
            sent: patterns(receives)?,
            received: patterns(sends)?,
            procedures: Procedures { used, open },
            ..Passing::default()
        };
        let permit = Arc::new(Permit::new(node, &realm, &passing, Some(user)));
        Ok(Self { realm, passing, permit })
    }
}
