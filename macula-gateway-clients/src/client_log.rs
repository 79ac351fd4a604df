//! Rate-limited log lines about clients that are refused or disconnected.

mod denials;

use std::collections::HashSet;
use std::fmt::{self, Display};
use std::hash::{BuildHasher as _, Hash};
use std::net::IpAddr;
use std::time::Duration;

use macula_proto::{Events, report};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::denials::Denials;
use crate::client::{Client, Clients};

/// Period within which a line is not repeated.
const INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of lines of one kind per [`INTERVAL`].
const LINES_MAX: usize = 100;

/// Maximum number of characters of a client's text to log.
const SHOWN_MAX: usize = 128;

/// Reports problems with clients. Each kind has its own limit, so that a flood of one cannot hide the others.
pub struct ClientLog {
    pub denials: Denials,
    events: Events,
    refusals: Limiter,
    pages: Limiter,
    disconnects: Limiter,
    takeovers: Limiter,
    subscriptions: Limiter,
}

/// The identity that a client claims. Unknown parts are empty.
#[derive(Clone, Copy)]
pub struct Claimed<'a> {
    pub from: IpAddr,
    pub user: &'a str,
    pub id: &'a str,
}

impl Claimed<'_> {
    /// Returns the identity of a client that has not sent a valid handshake.
    pub const fn unknown(from: IpAddr) -> Self {
        Self { from, user: "", id: "" }
    }
}

impl ClientLog {
    pub fn new(events: Events) -> Self {
        Self {
            events,
            denials: Denials::default(),
            refusals: Limiter::default(),
            pages: Limiter::default(),
            disconnects: Limiter::default(),
            takeovers: Limiter::default(),
            subscriptions: Limiter::default(),
        }
    }

    /// Reports a refused connection or sign-in.
    pub fn refused(&self, client: Claimed<'_>, why: &str) {
        // Many clients choose a new identifier for each attempt.
        if self.refusals.admits((client.from, client.user, why)) {
            report!(
                self.events,
                Info,
                "client_refused",
                "refused a client",
                user = Quoted(client.user),
                client = Quoted(client.id),
                from = client.from,
                reason = why
            );
        } else {
            tracing::debug!(from = %client.from, why, "refused a client");
        }
    }

    /// Reports a request that was refused for its origin. Browsers hide the response from the page.
    pub fn refused_page(&self, from: IpAddr, origin: &str) {
        if self.pages.admits(origin) {
            report!(
                self.events,
                Info,
                "origin_refused",
                "refused a web page; to allow it, add its origin to `gateway.origins`",
                origin = Quoted(origin),
                from = from
            );
        }
    }

    /// Reports that the gateway has closed an established connection.
    pub fn disconnected(&self, client: &Client, why: &str) {
        if self.disconnects.admits((client.user(), &client.id, why)) {
            report!(
                self.events,
                Info,
                "client_disconnected",
                "disconnected an MQTT client",
                user = Quoted(client.user()),
                client = Quoted(&client.id),
                from = client.from,
                reason = why
            );
        }
    }

    /// Reports that `client` has lost its session, naming the new connection if it is among `clients`.
    pub fn replaced(&self, client: &Client, clients: &Clients) {
        if !self.takeovers.admits((client.user(), &client.id)) {
            return;
        }
        let successor = clients.successor(client);
        let by =
            successor.map_or_else(|| "another gateway or an operator".to_owned(), |it| it.from.to_string());
        report!(
            self.events,
            Info,
            "client_replaced",
            "a client's session was taken over; if this repeats, give each device its own client id",
            user = Quoted(client.user()),
            client = Quoted(&client.id),
            from = client.from,
            by = by
        );
    }

    /// Logs a refused subscription.
    pub fn refused_subscription(&self, client: &Client, pattern: &str, why: &dyn Display) {
        if self.subscriptions.admits((client.user(), &client.id, pattern)) {
            tracing::info!(
                user = %Quoted(client.user()), client = %Quoted(&client.id), from = %client.from,
                pattern = %Quoted(pattern), %why, "refused a client's subscription"
            );
        }
    }
}

/// Admits each key once per [`INTERVAL`], up to [`LINES_MAX`] keys.
#[derive(Default)]
struct Limiter(Mutex<Period>);

#[derive(Default)]
struct Period {
    start: Option<Instant>,
    /// Hashes of the admitted keys.
    keys: HashSet<u64>,
}

impl Limiter {
    fn admits(&self, key: impl Hash) -> bool {
        let mut period = self.0.lock();
        if period.start.is_none_or(|start| start.elapsed() >= INTERVAL) {
            period.start = Some(Instant::now());
            period.keys.clear();
        }
        let hash = period.keys.hasher().hash_one(key);
        period.keys.len() < LINES_MAX && period.keys.insert(hash)
    }
}

/// Displays a client's text shortened, quoted and escaped, so that it cannot forge lines or fields.
struct Quoted<'a>(&'a str);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.char_indices().nth(SHOWN_MAX) {
            Some((end, _)) => write!(f, "{:?}…", &self.0[..end]),
            None => write!(f, "{:?}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_are_escaped_and_rate_limited() {
        let (sender, lines) = mpsc::sync_channel(10 * LINES_MAX);
        let events = Events::default();
        events.listen(move |event| sender.try_send(event.fields).unwrap());
        let log = ClientLog::new(events);
        let client = Claimed { from: Ipv4Addr::LOCALHOST.into(), user: "anna", id: "lamp\n\" from=x" };
        log.refused(client, "wrong password");
        log.refused(client, "wrong password");
        let logged: Vec<_> = lines.try_iter().collect();
        assert_eq!(logged.len(), 1);
        assert_eq!(logged[0][1], ("client", r#""lamp\n\" from=x""#.to_owned()));

        for n in 0..2 * LINES_MAX {
            log.refused(Claimed { user: &n.to_string(), ..client }, "wrong password");
        }
        assert_eq!(lines.try_iter().count(), LINES_MAX - 1);
        tokio::time::advance(INTERVAL).await;
        log.refused(client, "wrong password");
        assert_eq!(lines.try_iter().count(), 1);
    }
}
