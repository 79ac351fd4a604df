//! State shared by all listeners, and client authentication.

pub mod durable;
mod publish;

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use macula::config::Anonymous;
use macula::{Name, Node};
use macula_gateway_clients::client::throttle::Rate;
use macula_gateway_clients::client::{Authentication, Client, Clients, NewClient};
use macula_gateway_clients::client_log::{Claimed, ClientLog};
use macula_gateway_clients::connection::Peer;
use macula_gateway_clients::error::{CertificateRejection, Revocation, SignInError};
use macula_gateway_clients::metrics::{Metrics, Protocol};
use macula_gateway_clients::namespace::Namespace;
use macula_gateway_clients::offers::Offers;
use macula_gateway_clients::quota::Quotas;
use macula_gateway_clients::users::{ANONYMOUS, Access, ClientChain, Users};
use macula_gateway_sessions::session::Sessions;
use macula_proto::{Events, report};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// How long a sign-in waits for stored sessions to be restored. Many clients time out after 15 s.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by all listeners and connections.
pub struct Hub {
    /// A handle that does not keep the node running.
    pub node: Node,
    pub namespace: Namespace,
    pub users: Users,
    pub clients: Arc<Clients>,
    pub sessions: Sessions,
    pub offers: Offers,
    /// The state of the protocols and links that are built on the hub.
    services: Vec<Box<dyn Service>>,
    pub metrics: Arc<Metrics>,
    pub events: Events,
    pub client_log: ClientLog,
    pub quotas: Arc<Quotas>,
    /// The durable subscriptions that are being created, which already count towards the quota.
    durable_reservations: Mutex<Vec<Name>>,
    /// Wakes the consumers of durable subscriptions and shared state when the policy changes.
    pub policy_changed: Notify,
    /// Locked during [`refresh`](Self::refresh), so that no caller returns while another is still applying a
    /// change.
    enforced: Mutex<Enforced>,
    pub started: Instant,
    /// The number of messages from MQTT clients, and the time at which it was first seen.
    last_message: Mutex<(u64, Option<Instant>)>,
    /// Cancelled when the gateway closes.
    pub stop: CancellationToken,
    /// The open tunnels, which last until the node has closed.
    pub tunnels: TaskTracker,
}

/// State that a higher module keeps in the hub, so that all its connections can reach it.
pub trait Service: Any + Send + Sync {
    /// Ends all activities of a user that has lost its access.
    fn end_user(&self, _user: &str) {}
}

/// The users and the policy that were last applied to the sessions.
#[derive(Default)]
struct Enforced {
    access: Option<Access>,
    config: Option<Arc<macula::Config>>,
    /// The number of the first client that has connected since.
    clients: u64,
    policy_generation: u64,
    /// Number of configuration changes in progress that may still be undone.
    deferrals: usize,
}

/// The identity that a client claims.
pub struct Login<'a> {
    pub name: Option<&'a str>,
    pub password: Option<&'a [u8]>,
    pub peer: &'a Peer,
    pub protocol: Protocol,
    /// MQTT client identifier, or empty. It is not authenticated.
    pub client_id: &'a str,
}

/// The user that a client has proved to be.
struct Identity {
    user: String,
    proof: Authentication,
    required_chain: Option<Box<ClientChain>>,
}

impl Hub {
    pub fn new(node: Node, services: Vec<Box<dyn Service>>) -> Arc<Self> {
        let metrics = Arc::<Metrics>::default();
        let events = node.operator().gateway_events();
        let clients = Clients::new(Rate::of(&node.operator().config().gateway));
        let users = Users::new(&node, metrics.clone(), events.clone());
        let stop = node.closed().child_token();
        let quotas = Quotas::new(&node.operator().config().gateway);
        let hub = Arc::new(Self {
            sessions: Sessions::open(&node, quotas.clone()),
            namespace: Namespace::of(&node),
            node,
            users,
            clients,
            offers: Offers::default(),
            services,
            metrics,
            client_log: ClientLog::new(events.clone()),
            events,
            quotas,
            durable_reservations: Mutex::default(),
            policy_changed: Notify::new(),
            enforced: Mutex::default(),
            started: Instant::now(),
            last_message: Mutex::default(),
            stop,
            tunnels: TaskTracker::new(),
        });
        // Users and the policy may have changed while the node was stopped. Apply them before the tasks of
        // the restored sessions first run.
        hub.refresh();
        hub
    }

    /// Returns one of the services with which the hub was created.
    pub fn service<S: Service>(&self) -> &S {
        let found = self.services.iter().find_map(|service| (&**service as &dyn Any).downcast_ref());
        found.expect("the gateway creates all services")
    }

    /// Authenticates a client and registers its connection.
    pub async fn sign_in(&self, login: Login<'_>) -> Result<Arc<Client>, SignInError> {
        let client = self.admit(&login).await;
        self.note_sign_in(&login, client.as_ref().err());
        match &client {
            // Every HTTP request signs in separately, so logging them would be too noisy.
            Ok(client) if client.protocol.is_per_request() => {}
            Ok(client) => {
                let user = client.user().escape_debug();
                let id = client.id.escape_debug();
                let from = client.from;
                let protocol = client.protocol.label();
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
                let user = login.name.unwrap_or_default();
                let claimed = Claimed { from: login.peer.from, user, id: login.client_id };
                self.client_log.refused(claimed, &error.to_string());
            }
        }
        client
    }

    fn note_sign_in(&self, login: &Login<'_>, error: Option<&SignInError>) {
        use SignInError::{Certificate, PasswordNeeded, TooManyAttempts, Wrong};

        let user = login.name.unwrap_or_default();
        // Scanners try every public port.
        let is_device = || !macula::network::is_global(login.peer.from) || self.users.get(user).is_some();
        let is_refused = matches!(error, Some(Certificate(_) | PasswordNeeded | TooManyAttempts | Wrong));
        if login.protocol == Protocol::Mqtt && (error.is_none() || is_refused && is_device()) {
            self.client_log.denials.note_sign_in(login.peer.from, user, error.is_none());
        }
    }

    async fn admit(&self, login: &Login<'_>) -> Result<Arc<Client>, SignInError> {
        if !self.node.operator().proxy().knows_policy(RESTORE_TIMEOUT).await {
            return Err(SignInError::Starting);
        }
        timeout(RESTORE_TIMEOUT, self.sessions.restored()).await.map_err(|_| SignInError::Starting)?;
        if login.name.is_some() {
            self.users.reload();
        }
        let Identity { user, proof, required_chain } = self.identify(login).await?;
        let is_anonymous = matches!(proof, Authentication::Anonymous { .. } | Authentication::OpenListener);
        // Guard against DNS rebinding: any web page can point its host name at this machine and send any user name.
        if login.peer.has_unknown_host && is_anonymous {
            return Err(SignInError::UnknownHost);
        }
        let rights = self.users.rights(&user, login.client_id);
        let connection =
            self.quotas.connections.user(rights.user()).try_charge(1).map_err(SignInError::Full)?;
        let new = NewClient {
            id: rights.client_id(),
            from: login.peer.from,
            protocol: login.protocol,
            proof,
            required_chain,
            origin: login.peer.cross_origin.clone(),
            rights,
            traffic: self.metrics.traffic(login.protocol),
            ended: self.stop.child_token(),
        };
        let client = self.clients.add(new, connection);
        if let Some(name) = login.name.filter(|_| is_anonymous && login.protocol == Protocol::Mqtt)
            && login.peer.methods.is_none_or(|methods| methods.password)
        {
            let _ = client.ignored_name.set(name.into());
        }
        // Check again, since the password may have changed during hashing. `refresh` handles any later change.
        if matches!(client.proof, Authentication::Password(_)) && !self.is_still_valid(&user, &client.proof) {
            return Err(SignInError::Wrong);
        }
        Ok(client)
    }

    /// Determines the client's user by the methods of its listener. A valid certificate takes precedence over a
    /// user name.
    async fn identify(&self, login: &Login<'_>) -> Result<Identity, SignInError> {
        let peer = login.peer;
        // The common name `anonymous` would get the rights that are meant for the clients of another listener.
        let may_sign_in =
            |user: &str| peer.methods.is_none_or(|methods| methods.certificate && user != ANONYMOUS);
        let (chain, rejection) = match self.users.authorities.sign_in(&peer.chain) {
            Ok(Some((user, chain))) if may_sign_in(&user) => {
                return Ok(Identity {
                    user,
                    proof: Authentication::Certificate(chain),
                    required_chain: None,
                });
            }
            Ok(valid) => (valid.map(|(_, chain)| chain), None),
            Err(rejection) => (None, Some(rejection)),
        };
        if let Some(why) = rejection {
            self.users.authorities.log_rejection(peer.from, why);
            // A lost device may have a stored password too.
            if matches!(why, CertificateRejection::Revoked | CertificateRejection::RevocationUnknown) {
                return Err(SignInError::Certificate(why));
            }
        }
        let missing = || SignInError::Certificate(rejection.unwrap_or(CertificateRejection::Missing));
        let required_chain = match peer.methods {
            Some(methods) if !methods.anonymous && !methods.password => {
                let unnamed = SignInError::Certificate(CertificateRejection::NoCommonName);
                return Err(if chain.is_some() { unnamed } else { missing() });
            }
            Some(methods) if methods.require_certificate => Some(Box::new(chain.ok_or_else(missing)?)),
            _ => None,
        };
        let has_passwords = self.users.has_file() && peer.methods.is_none_or(|methods| methods.password);
        let name = login.name.filter(|name| !name.is_empty());
        let is_ignored =
            |name| self.node.operator().config().gateway.ignore_unknown_users && self.users.lacks(name);
        // Like mosquitto, ignore the credentials of a device if there are no passwords to check them against.
        if (!has_passwords || name.is_none_or(is_ignored))
            && let Some(proof) = self.anonymous_proof(peer)
        {
            return Ok(Identity { user: ANONYMOUS.into(), proof, required_chain });
        }
        let name =
            name.ok_or_else(|| rejection.map_or(SignInError::PasswordNeeded, SignInError::Certificate))?;
        let hashed = self.users.check(name, login.password.unwrap_or_default(), peer.from).await?;
        Ok(Identity { user: name.into(), proof: Authentication::Password(hashed), required_chain })
    }

    /// Returns the proof of a client without credentials, if its listener admits it.
    fn anonymous_proof(&self, peer: &Peer) -> Option<Authentication> {
        if let Some(methods) = peer.methods {
            return methods.anonymous.then_some(Authentication::OpenListener);
        }
        let proof = Authentication::Anonymous { is_local: peer.is_local };
        self.is_still_valid(ANONYMOUS, &proof).then_some(proof)
    }

    /// Returns whether an earlier authentication is still valid.
    fn is_still_valid(&self, user: &str, proof: &Authentication) -> bool {
        match proof {
            Authentication::Anonymous { is_local } => match self.node.operator().config().gateway.anonymous {
                Anonymous::Always => true,
                Anonymous::Local => *is_local,
                _ => false,
            },
            // Changing the listener closes its connections.
            Authentication::OpenListener => true,
            Authentication::Password(hashed) => {
                self.users.get(user).is_some_and(|now| now.includes(hashed.digest()))
            }
            Authentication::Certificate(chain) => self.users.authorities.still_trusts(chain),
        }
    }

    /// Applies changes to limits, users and the policy to all connections and sessions before returning.
    pub fn refresh(&self) {
        self.enforce(&mut self.enforced.lock());
    }

    /// Like [`refresh`](Self::refresh), except that it only reloads the files between [`defer`](Self::defer)
    /// and [`resume`](Self::resume).
    pub fn refresh_unless_deferred(&self) {
        self.quiet_for();
        self.clients.tick();
        let mut enforced = self.enforced.lock();
        if enforced.deferrals > 0 {
            self.users.refresh();
        } else {
            self.enforce(&mut enforced);
        }
    }

    /// Returns the time since an MQTT client has last published. The periodic refresh samples it, so that messages need not
    /// read the clock.
    pub fn quiet_for(&self) -> Option<Duration> {
        let received = self.metrics.traffic(Protocol::Mqtt).received.get();
        let (count, seen_at) = &mut *self.last_message.lock();
        if std::mem::replace(count, received) != received {
            *seen_at = Some(Instant::now());
        }
        seen_at.map(|at| at.elapsed())
    }

    /// Marks the start of a configuration change that may still be undone.
    pub fn defer(&self) {
        self.enforced.lock().deferrals += 1;
    }

    /// Marks the end of that change, and enforces its outcome.
    pub fn resume(&self) {
        let mut enforced = self.enforced.lock();
        enforced.deferrals -= 1;
        self.enforce(&mut enforced);
    }

    fn enforce(&self, enforced: &mut Enforced) {
        let config = self.node.operator().config();
        self.clients.allow(Rate::of(&config.gateway));
        self.users.refresh();
        let access = self.users.access();
        let has_several_users = access.users().nth(1).is_some() || config.gateway.client_ca_file.is_some();
        self.quotas.configure(&config.gateway, has_several_users);
        self.quotas
            .state_bytes
            .configure(config.state.memory_max as u64, config.gateway.user_share_percent as u64);
        let is_same_access = enforced.access.as_ref().is_some_and(|enforced| enforced.is_same(&access));
        let is_same_config =
            enforced.config.replace(config.clone()).is_some_and(|last| Arc::ptr_eq(&last, &config));
        // The CA files may change while the configuration stays the same.
        let is_unchanged = is_same_access && is_same_config && config.gateway.client_ca_file.is_none();
        let first_unchecked = std::mem::replace(&mut enforced.clients, self.clients.next_number());
        // Revoke connections first, so that a client has its close reason before its session is deleted.
        self.check_clients(if is_unchanged { first_unchecked } else { 0 }, &config);
        if !is_same_access {
            self.sessions.enforce_access(&access);
            self.delete_revoked_durables(enforced.access.as_ref(), &access);
            for user in enforced.access.iter().flat_map(Access::users) {
                if !access.admits(user) {
                    self.services.iter().for_each(|service| service.end_user(user));
                }
            }
            enforced.access = Some(access);
        }
        let generation = self.node.operator().policy_generation();
        if enforced.policy_generation != generation {
            self.sessions.recheck();
            self.policy_changed.notify_waiters();
            enforced.policy_generation = generation;
        }
    }

    /// Disconnects the clients that have lost their access, among those with a number of at least `first`.
    fn check_clients(&self, first: u64, config: &macula::Config) {
        for client in self.clients.since(first) {
            // A client stops being local when its address becomes that of a trusted proxy.
            let is_proxy = config.security.trusted_proxies.iter().any(|proxy| proxy.contains(client.from));
            let remote = Authentication::Anonymous { is_local: false };
            let proof = if is_proxy && matches!(client.proof, Authentication::Anonymous { .. }) {
                &remote
            } else {
                &client.proof
            };
            if client.revocation().is_some() {
                continue;
            }
            if !self.is_still_valid(client.user(), proof) {
                self.revoke(&client, self.why_rejected(&client));
            } else if client.ignored_name.get().is_some_and(|name| self.users.get(name).is_some()) {
                // Sessions belong to users. The client would miss the messages in its own until its next connection.
                self.revoke(&client, Revocation::PasswordChanged);
            } else if client
                .required_chain
                .as_deref()
                .is_some_and(|chain| !self.users.authorities.still_trusts(chain))
            {
                self.revoke(&client, Revocation::AuthoritiesChanged);
            } else if client.origin.as_ref().is_some_and(|origin| !config.gateway.allows_origin(origin)) {
                self.revoke(&client, Revocation::OriginRemoved);
            }
        }
    }

    /// Returns why a client's authentication is no longer valid.
    fn why_rejected(&self, client: &Client) -> Revocation {
        match &client.proof {
            Authentication::Anonymous { .. } | Authentication::OpenListener => Revocation::AnonymousDisabled,
            Authentication::Password(_) if self.users.get(client.user()).is_some() => {
                Revocation::PasswordChanged
            }
            Authentication::Password(_) => Revocation::UserRemoved,
            Authentication::Certificate(..) => Revocation::AuthoritiesChanged,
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
            "disconnected a client whose access was revoked",
            user = user,
            from = client.from,
            reason = reason
        );
    }
}
