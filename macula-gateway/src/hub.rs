//! [`Hub`]: what all doors share, and where clients sign in.

use std::sync::Arc;
use std::time::{Duration, Instant};

use macula::Node;
use macula::config::Anonymous;
use macula_http::Line;
use macula_proto::{Events, report};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::client::{ANONYMOUS, Client, Clients, Newcomer, Proof};
use crate::error::{Revocation, SignInError};
use crate::links::Links;
use crate::metrics::{Metrics, Protocol};
use crate::offers::Offers;
use crate::quota::Quotas;
use crate::session::Sessions;
use crate::throttle::Rate;
use crate::users::{Access, Users};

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
    pub(crate) quotas: Arc<Quotas>,
    /// Locked during [`follow`](Self::follow), so that no caller returns while another one is still applying a change.
    enforced: Mutex<Enforced>,
    pub(crate) began: Instant,
    /// Cancelled when the gateway closes.
    pub(crate) stop: CancellationToken,
}

/// The users and the policy that were last applied to the sessions.
#[derive(Default)]
struct Enforced {
    access: Option<Access>,
    policy_generation: u64,
    /// Number of configuration changes in progress that may still be undone.
    deferrals: usize,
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
        let metrics = Arc::<Metrics>::default();
        let events = node.door_events();
        let clients = Clients::new(Rate::of(&node.config().gateway));
        let users = Users::new(&node, metrics.clone(), events.clone());
        let stop = node.closed().child_token();
        let quotas = Quotas::new(&node.config().gateway);
        let hub = Arc::new(Self {
            sessions: Sessions::open(&node, quotas.clone()),
            node,
            users,
            clients,
            offers: Offers::default(),
            links: Links::default(),
            metrics,
            events,
            quotas,
            enforced: Mutex::default(),
            began: Instant::now(),
            stop,
        });
        // Users and the policy may have changed while the node was stopped. The restored sessions' tasks have not run yet.
        hub.follow();
        hub
    }

    /// Finds out who a client is.
    pub(crate) async fn sign_in(&self, login: Login<'_>) -> Result<Arc<Client>, SignInError> {
        let client = self.admit(&login).await;
        match &client {
            // Each request may be a client of its own.
            Ok(client) if client.protocol == Protocol::Http => {}
            Ok(client) => {
                let user = client.user().escape_debug();
                let id = client.id.escape_debug();
                let from = client.from;
                let protocol = client.protocol.word();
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
        if login.name.is_some() {
            self.users.reload();
        }
        let (user, proof) = self.identify(login).await?;
        // Any web page can make its own host name resolve to this machine, and send any user name.
        if login.line.has_unknown_host() && matches!(proof, Proof::Nothing { .. }) {
            return Err(SignInError::UnknownHost);
        }
        let rights = self.users.rights(&user);
        let connection =
            self.quotas.connections.user(rights.user()).try_charge(1).map_err(SignInError::Full)?;
        let new = Newcomer {
            id: login.client_id.into(),
            from: login.line.from,
            protocol: login.protocol,
            proof,
            origin: login.line.cross_origin(),
            rights,
            traffic: self.metrics.traffic(login.protocol),
            ended: self.stop.child_token(),
        };
        let client = self.clients.add(new, connection);
        // The password may have changed while it was being hashed. From here on, `follow` sees the client.
        if matches!(client.proof, Proof::Password(_)) && !self.counts(&user, &client.proof) {
            return Err(SignInError::Wrong);
        }
        Ok(client)
    }

    /// The user, and what proves that. A certificate says more than a name.
    async fn identify(&self, login: &Login<'_>) -> Result<(String, Proof), SignInError> {
        let line = login.line;
        let unfit = match self.users.authorities.sign_in(&line.chain) {
            Ok(Some((user, chain))) => return Ok((user, Proof::Certificate(chain))),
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
            Proof::Certificate(chain) => self.users.authorities.still_trusts(chain),
        }
    }

    /// Applies changes of the limits, the users and the policy to connections and sessions. They are in force when this returns.
    pub(crate) fn follow(&self) {
        self.enforce(&mut self.enforced.lock());
    }

    /// Like [`follow`](Self::follow), but only rereads the files between [`defer`](Self::defer) and [`resume`](Self::resume).
    pub(crate) fn follow_unless_deferred(&self) {
        let mut enforced = self.enforced.lock();
        if enforced.deferrals > 0 {
            self.users.follow();
        } else {
            self.enforce(&mut enforced);
        }
    }

    /// Marks the start of a configuration change that may still be undone.
    pub(crate) fn defer(&self) {
        self.enforced.lock().deferrals += 1;
    }

    /// Marks the end of that change, and enforces its outcome.
    pub(crate) fn resume(&self) {
        let mut enforced = self.enforced.lock();
        enforced.deferrals -= 1;
        self.enforce(&mut enforced);
    }

    fn enforce(&self, enforced: &mut Enforced) {
        let config = self.node.config();
        self.clients.allow(Rate::of(&config.gateway));
        self.users.follow();
        let access = self.users.access();
        let has_several_users = access.users().nth(1).is_some() || config.gateway.client_ca_file.is_some();
        self.quotas.configure(&config.gateway, has_several_users);
        // Connections come first: a client whose session is deleted must already know the reason.
        for client in self.clients.all() {
            // A client stops being local when its address becomes that of a trusted proxy.
            let is_proxy = config.security.trusted_proxies.iter().any(|proxy| proxy.contains(client.from));
            let remote = Proof::Nothing { is_local: false };
            let proof = if is_proxy && matches!(client.proof, Proof::Nothing { .. }) {
                &remote
            } else {
                &client.proof
            };
            if client.revocation().is_some() {
                continue;
            }
            if !self.counts(client.user(), proof) {
                self.revoke(&client, self.why_rejected(&client));
            } else if client.origin.as_ref().is_some_and(|origin| !config.gateway.allows_origin(origin)) {
                self.revoke(&client, Revocation::OriginRemoved);
            }
        }
        if !enforced.access.as_ref().is_some_and(|enforced| enforced.is_same(&access)) {
            self.sessions.enforce_access(&access);
            for user in enforced.access.iter().flat_map(Access::users) {
                if !access.admits(user) {
                    self.links.end(user);
                }
            }
            enforced.access = Some(access);
        }
        let generation = self.node.policy_generation();
        if enforced.policy_generation != generation {
            self.sessions.recheck();
            enforced.policy_generation = generation;
        }
    }

    /// Returns why a client's proof is no longer accepted.
    fn why_rejected(&self, client: &Client) -> Revocation {
        match &client.proof {
            Proof::Nothing { .. } => Revocation::AnonymousDisabled,
            Proof::Password(_) if self.users.get(client.user()).is_some() => Revocation::PasswordChanged,
            Proof::Password(_) => Revocation::UserRemoved,
            Proof::Certificate(..) => Revocation::AuthoritiesChanged,
        }
    }

    /// Disconnects a client and logs the reason.
    fn revoke(&self, client: &Client, reason: Revocation) {
        client.revoke(reason);
        let user = client.user().escape_debug();
        report!(
            self.events,
            Info,
            "client_ended",
            "ended a client's connection, as it would not get in any more",
            user = user,
            from = client.from,
            reason = reason
        );
    }
}
