//! [`Hub`]: what all doors share, and where clients sign in.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use macula::Node;
use macula::config::Anonymous;
use macula_http::Line;
use macula_proto::{Events, report};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::client::{ANONYMOUS, Client, Clients, Newcomer, Proof};
use crate::error::SignInError;
use crate::links::Links;
use crate::metrics::{Metrics, Protocol};
use crate::offers::Offers;
use crate::session::Sessions;
use crate::throttle::Rate;
use crate::users::Users;

/// How long a client waits for the sessions of the gateway's last run. Many give up after 15 s.
const RESTORED_WITHIN: Duration = Duration::from_secs(10);

/// What all doors share.
pub(crate) struct Hub {
    /// It does not keep the node running.
    pub(crate) node: Node,
    pub(crate) users: Users,
    pub(crate) clients: Arc<Clients>,
    pub(crate) sessions: Sessions,
    pub(crate) offers: Offers,
    pub(crate) links: Links,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) events: Events,
    /// The number of the policy that sessions keep to.
    policy: AtomicU64,
    pub(crate) began: Instant,
    /// Cancelled when the gateway closes.
    pub(crate) stop: CancellationToken,
}

/// What a client says of itself.
pub(crate) struct Login<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) password: Option<&'a [u8]>,
    /// How it came.
    pub(crate) line: &'a Line,
    pub(crate) protocol: Protocol,
    /// What it calls itself, if the protocol has a name for that. It proves nothing.
    pub(crate) client_id: &'a str,
}

impl Hub {
    pub(crate) fn new(node: Node) -> Arc<Self> {
        let (metrics, events) = (Arc::<Metrics>::default(), node.door_events());
        let clients = Clients::new(Rate::of(&node.config().gateway));
        let users = Users::new(&node, metrics.clone(), events.clone());
        let stop = node.closed().child_token();
        let sessions = Sessions::open(&node);
        let (offers, links, policy) = (Offers::default(), Links::default(), node.policy_generation().into());
        let began = Instant::now();
        Arc::new(Self { node, users, clients, sessions, offers, links, metrics, events, policy, began, stop })
    }

    /// Finds out who a client is.
    pub(crate) async fn sign_in(&self, login: Login<'_>) -> Result<Arc<Client>, SignInError> {
        let client = self.admit(&login).await;
        match &client {
            // Each request may be a client of its own.
            Ok(client) if client.protocol == Protocol::Http => {}
            Ok(client) => {
                let (user, id) = (client.user().escape_debug(), client.id.escape_debug());
                let (from, protocol) = (client.from, client.protocol.word());
                report!(
                    self.events,
                    Debug,
                    "client_connected",
                    "a client signed in",
                    user = user,
                    client = id,
                    from = from,
                    protocol = protocol
                );
            }
            Err(error) => {
                self.metrics.note_refusal(error);
                tracing::debug!(from = %login.line.from, %error, "refused a client");
            }
        }
        client
    }

    async fn admit(&self, login: &Login<'_>) -> Result<Arc<Client>, SignInError> {
        timeout(RESTORED_WITHIN, self.sessions.restored()).await.map_err(|_| SignInError::Starting)?;
        let (user, proof) = self.identify(login).await?;
        let new = Newcomer {
            id: login.client_id.into(),
            from: login.line.from,
            protocol: login.protocol,
            proof,
            rights: self.users.rights(&user),
            traffic: self.metrics.traffic(login.protocol),
            ended: self.stop.child_token(),
        };
        self.clients.add(new, self.node.config().gateway.clients_max)
    }

    /// The user, and what proves that. A certificate says more than a name.
    async fn identify(&self, login: &Login<'_>) -> Result<(String, Proof), SignInError> {
        let line = login.line;
        let unfit = match self.users.authorities.user(&line.chain) {
            Ok(Some(user)) => return Ok((user, Proof::Certificate(self.users.authorities.certificates()))),
            Ok(None) => None,
            Err(unfit) => Some(unfit),
        };
        if let Some(why) = unfit {
            self.users.authorities.complain(line.from, why);
        }
        let nothing = Proof::Nothing { is_local: line.is_local };
        match login.name.filter(|name| !name.is_empty()) {
            None if self.counts(ANONYMOUS, &nothing) => Ok((ANONYMOUS.into(), nothing)),
            None => Err(unfit.map_or(SignInError::PasswordNeeded, SignInError::Certificate)),
            // As with mosquitto: devices that were given a name and a password get in where nobody has one.
            Some(_) if !self.users.are_known() && self.counts(ANONYMOUS, &nothing) => {
                Ok((ANONYMOUS.into(), nothing))
            }
            Some(name) => {
                let password = login.password.unwrap_or_default();
                let hashed = self.users.check(name, password, line.from).await?;
                Ok((name.into(), Proof::Password(hashed)))
            }
        }
    }

    /// Whether a proof is still good.
    fn counts(&self, user: &str, proof: &Proof) -> bool {
        match proof {
            Proof::Nothing { is_local } => match self.node.config().gateway.anonymous {
                Anonymous::Always => true,
                Anonymous::Local => *is_local,
                _ => false,
            },
            Proof::Password(hashed) => self.users.get(user).is_some_and(|now| now == *hashed),
            Proof::Certificate(then) => Arc::ptr_eq(then, &self.users.authorities.certificates()),
        }
    }

    /// Takes over what has changed about users and their rights, and ends the connections of those who would not get in any more.
    pub(crate) fn follow(&self) {
        self.clients.allow(Rate::of(&self.node.config().gateway));
        for user in self.users.follow() {
            self.sessions.end(&user, None);
            self.links.end(&user);
        }
        let generation = self.node.policy_generation();
        if self.policy.swap(generation, Relaxed) != generation {
            self.sessions.recheck();
        }
        for client in self.clients.all() {
            if !client.ended().is_cancelled() && !self.counts(client.user(), &client.proof) {
                let (user, from) = (client.user().escape_debug(), client.from);
                report!(
                    self.events,
                    Info,
                    "client_ended",
                    "ended a client's connection, as it would not get in any more",
                    user = user,
                    from = from
                );
                client.ended().cancel();
            }
        }
    }
}
