//! Converts listeners and their security settings.
//!
//! In mosquitto, each listener can have its own users and rules. The gateway has one set for all listeners,
//! so a listener is converted only if that set grants no more than its own did.

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::PathBuf;

use super::authorities::Authorities;
use super::conf::{Directive, MosquittoConfig, Section};
use super::conversion::{Conversion, quoted};
use super::directives::is_opaque_restriction;
use crate::error::CliError;

const DEFAULT_PORT: u16 = 1883;

/// Directives that prevent the conversion of their listener, each with the reason.
const UNSUPPORTED: [(&str, &str); 5] = [
    ("bind_interface", "it cannot be bound to an interface. Give it that interface's address instead"),
    ("mount_point", "its clients cannot be confined to a mount point"),
    ("psk_hint", "pre-shared keys are not supported"),
    ("enable_proxy_protocol", "the PROXY protocol is not supported"),
    ("tls_engine", "OpenSSL engines are not supported"),
];

/// The clients that a listener admits, and their rights.
#[derive(Clone, Debug, Default)]
pub(super) struct Access {
    pub(super) allows_anonymous: bool,
    pub(super) password_file: Option<PathBuf>,
    pub(super) acl_file: Option<PathBuf>,
    /// The value of `use_username_as_clientid`.
    pub(super) is_client_user: bool,
    /// The issuers of client certificates. If set, the listener admits no other clients.
    client_authorities: Option<Authorities>,
    crl_file: Option<PathBuf>,
}

impl Access {
    fn take(section: &mut Section, is_anonymous_default: bool) -> Result<Self, CliError> {
        Ok(Self {
            allows_anonymous: section.take_flag("allow_anonymous")?.unwrap_or(is_anonymous_default),
            password_file: section.take_path("password_file")?,
            acl_file: section.take_path("acl_file")?,
            ..Self::default()
        })
    }

    fn admits_any_client(&self) -> bool {
        self.allows_anonymous || self.password_file.is_some() || self.client_authorities.is_some()
    }

    /// Returns whether a client can get the rights of any user without proving a name.
    fn is_open(&self) -> bool {
        self.allows_anonymous && (self.password_file.is_none() || self.acl_file.is_none())
    }

    /// Returns whether `other` can replace these settings without granting more to any named user.
    fn covers(&self, other: &Self) -> bool {
        let has_same_users = self.password_file == other.password_file
            && self.client_authorities == other.client_authorities
            && self.crl_file == other.crl_file
            && self.admits_any_client() == other.admits_any_client();
        let has_same_rules =
            self.acl_file == other.acl_file && (other.is_client_user || !self.is_client_user);
        (has_same_users || self.is_open()) && (has_same_rules || self.acl_file.is_none())
    }
}

/// The parts of the listeners that other conversions need.
#[derive(Debug)]
pub(super) struct Listeners {
    /// The settings that the gateway applies to all listeners.
    pub(super) access: Access,
    /// The address of mosquitto's first listener for MQTT without TLS.
    pub(super) plain_address: Option<SocketAddr>,
}

/// A listener that the gateway could open.
struct Listener {
    /// The directive that opens it, unless it is the loopback listener of a configuration without any.
    directive: Option<Directive>,
    /// The key in `[gateway]`.
    key: &'static str,
    address: SocketAddr,
    certificate: Option<Certificate>,
    access: Access,
    rest: Section,
}

#[derive(PartialEq, Eq)]
struct Certificate {
    chain_file: PathBuf,
    key_file: PathBuf,
}

pub(super) fn convert(
    config: &mut MosquittoConfig,
    conversion: &mut Conversion,
) -> Result<Listeners, CliError> {
    let mut listeners = read_all(config, conversion)?;
    let plain = listeners.iter().find(|listener| listener.key == "mqtt");
    let plain_address = plain.map(|listener| listener.address);
    // Where listeners conflict, those for other machines win.
    listeners.sort_by_key(|listener| listener.address.ip().is_loopback());
    let rank = |access: &Access| {
        let covering = listeners.iter().filter(|listener| listener.access.covers(access));
        Reverse((access.admits_any_client(), covering.count()))
    };
    let best = listeners.iter().map(|listener| &listener.access).min_by_key(|access| rank(access));
    let mut access = best.cloned().unwrap_or_default();
    let mut opened = select(listeners, &access, conversion);
    access.allows_anonymous =
        !opened.is_empty() && opened.iter().all(|listener| listener.access.allows_anonymous);

    for listener in &opened {
        conversion.gateway.set_text(listener.key, &listener.address.to_string());
        listener.note_differences(&access, conversion);
    }
    let anonymous = match access.allows_anonymous {
        false => "never",
        true if opened.iter().all(|listener| listener.address.ip().is_loopback()) => "local",
        true => "always",
    };
    conversion.gateway.set_text("anonymous", anonymous);
    set_certificates(&opened, &access, conversion)?;
    set_origins(&mut opened, conversion);
    set_clients_max(&mut opened, &mut config.global, conversion)?;
    opened.iter().for_each(|listener| conversion.note_rest(&listener.rest));
    Ok(Listeners { access, plain_address })
}

/// Returns the listeners that have an equivalent, and reports the others.
fn read_all(config: &mut MosquittoConfig, conversion: &mut Conversion) -> Result<Vec<Listener>, CliError> {
    let mut sections = std::mem::take(&mut config.listeners);
    let default = std::mem::take(&mut config.default_listener);
    let has_default = default.has(|name| matches!(name, "port" | "bind_address"));
    // Without any listener, mosquitto 2 serves anonymous clients on loopback.
    let is_local_only = sections.is_empty() && !has_default;
    if has_default || is_local_only {
        sections.insert(0, default);
    } else {
        for directive in default.0.iter().filter(|directive| directive.word() != "mqtt") {
            conversion.note(directive, "it follows no `listener` line in its file, so it applies to none");
        }
    }
    let shared = Access::take(&mut config.global, is_local_only)?;
    let is_broker_restricted = config.global.has(is_opaque_restriction);
    let mut listeners: Vec<Listener> = Vec::new();
    for mut section in sections {
        let access =
            if config.is_per_listener { Access::take(&mut section, is_local_only)? } else { shared.clone() };
        let is_restricted = is_broker_restricted || section.has(is_opaque_restriction);
        listeners.extend(Listener::read(section, access, is_restricted, conversion)?);
    }
    Ok(listeners)
}

/// Returns the listeners that can be open together under `access`, and reports the others.
fn select(listeners: Vec<Listener>, access: &Access, conversion: &mut Conversion) -> Vec<Listener> {
    let mut opened: Vec<Listener> = Vec::new();
    for listener in listeners {
        let key = listener.key;
        if !listener.access.covers(access) {
            let consequence = "not opened, because the other listeners' users and rules would apply to it. \
                               To accept that, give all listeners the same settings and import again";
            listener.note(consequence, conversion);
        } else if let Some(other) = opened.iter().find(|other| other.key == key) {
            let consequence =
                format!("not opened, because `gateway.{key}` takes one address: {}", other.address);
            listener.note(consequence, conversion);
        } else {
            opened.push(listener);
        }
    }
    opened
}

impl Listener {
    /// Reads a listener's section. Returns `None` after reporting it if it has no equivalent.
    fn read(
        mut section: Section,
        mut access: Access,
        is_restricted: bool,
        conversion: &mut Conversion,
    ) -> Result<Option<Self>, CliError> {
        let mut refuse = |directive: &Directive, reason: &str| -> Result<Option<Self>, CliError> {
            conversion.note(directive, format!("the listener is not opened, because {reason}"));
            Ok(None)
        };
        for (name, reason) in UNSUPPORTED {
            if let Some(directive) = section.take(name) {
                return refuse(&directive, reason);
            }
        }
        let is_websocket = match section.take("protocol") {
            Some(protocol) if protocol.word() == "websockets" => true,
            Some(protocol) if protocol.word() != "mqtt" => {
                return refuse(&protocol, "it does not serve MQTT");
            }
            _ => false,
        };
        let binding = Binding::take(&mut section)?;
        let address = match (binding.address(), &binding.directive) {
            (Ok(address), _) => address,
            (Err(reason), Some(directive)) => return refuse(directive, &reason),
            (Err(_), None) => return Ok(None),
        };
        let certificate = match (section.take("certfile"), section.take("keyfile")) {
            (Some(chain), Some(key)) => {
                Some(Certificate { chain_file: chain.path()?, key_file: key.path()? })
            }
            (Some(half), None) | (None, Some(half)) => {
                return refuse(&half, "TLS needs `certfile` and `keyfile`");
            }
            (None, None) => None,
        };

        if let Some(allows_anonymous) = section.take_flag("listener_allow_anonymous")? {
            access.allows_anonymous = allows_anonymous;
        }
        access.is_client_user = section.take_flag("use_username_as_clientid")? == Some(true);
        if is_restricted {
            access = Access {
                acl_file: access.acl_file,
                is_client_user: access.is_client_user,
                ..Access::default()
            };
        }
        let authorities = Authorities::take(&mut section, "")?;
        let crl_file = section.take_path("crlfile")?;
        let is_named_by_identity = section.take_flag("use_identity_as_username")? == Some(true);
        let is_named_by_subject = section.take_flag("use_subject_as_username")? == Some(true);
        if let Some(required) = section.take("require_certificate")
            && required.flag()?
        {
            if is_restricted || certificate.is_none() || authorities.is_none() {
                return refuse(&required, "its checks of client certificates cannot be converted");
            }
            let is_sufficient = is_named_by_identity
                || if is_named_by_subject { access.acl_file.is_none() } else { access.is_open() };
            if !is_sufficient {
                let reason = "a certificate would sign in its common name, without a password. To accept \
                              that, add `use_identity_as_username true` and import again";
                return refuse(&required, reason);
            }
            access = Access {
                allows_anonymous: false,
                password_file: None,
                client_authorities: authorities,
                crl_file,
                ..access
            };
        }
        // A client needs a user name to get an id.
        access.allows_anonymous &= !access.is_client_user;

        let key = match (is_websocket, certificate.is_some()) {
            (false, false) => "mqtt",
            (false, true) => "mqtt_tls",
            (true, false) => "mqtt_ws",
            (true, true) => "http_tls",
        };
        Ok(Some(Self { directive: binding.directive, key, address, certificate, access, rest: section }))
    }

    fn is_websocket(&self) -> bool {
        matches!(self.key, "mqtt_ws" | "http_tls")
    }

    /// Reports how clients will find this listener changed under `access`.
    fn note_differences(&self, access: &Access, conversion: &mut Conversion) {
        if self.access.allows_anonymous && !access.allows_anonymous {
            let consequence = "anonymous clients are refused, because another listener refuses them. Add \
                               users for them, or set `gateway.anonymous` for all listeners";
            self.note(consequence, conversion);
        }
        if self.access.acl_file != access.acl_file {
            self.note("another listener's `acl_file` applies to this one too", conversion);
        }
        if self.access.password_file != access.password_file {
            self.note("this listener accepts the same users as the others", conversion);
        }
        if self.access.is_client_user {
            self.note("clients keep their own ids, so one user can connect several times", conversion);
        }
        if self.key == "http_tls" {
            let consequence =
                "clients must use the path `/mqtt`. Other paths serve the HTTP API to the same users";
            self.note(consequence, conversion);
        }
        if self.is_websocket() && access.allows_anonymous {
            let consequence = "anonymous clients must use an IP address or a host name in `admin.http_names`";
            self.note(consequence, conversion);
        }
    }

    fn note(&self, consequence: impl Into<String>, conversion: &mut Conversion) {
        if let Some(directive) = &self.directive {
            conversion.note(directive, consequence);
        }
    }
}

/// A listener's address as configured.
struct Binding {
    directive: Option<Directive>,
    port: u16,
    host: Option<String>,
    /// The value of `socket_domain`, or an empty string.
    domain: String,
}

impl Binding {
    fn take(section: &mut Section) -> Result<Self, CliError> {
        let listener = section.take("listener");
        let bind_address = section.take("bind_address");
        let host = match &listener {
            Some(listener) => listener.words().nth(1),
            None => bind_address.as_ref().map(Directive::word),
        };
        let host = host.map(str::to_owned);
        let with_port = listener.or_else(|| section.take("port"));
        let port = match &with_port {
            Some(directive) => {
                directive.word().parse().map_err(|_| directive.invalid("needs a port number"))?
            }
            None => DEFAULT_PORT,
        };
        let domain = section.take("socket_domain").map(|domain| domain.word().to_owned()).unwrap_or_default();
        Ok(Self { directive: with_port.or(bind_address), port, host, domain })
    }

    /// Returns the equivalent address, or the reason why there is none.
    fn address(&self) -> Result<SocketAddr, String> {
        let is_ipv6_only = self.domain == "ipv6";
        let ip = match self.host.as_deref() {
            _ if self.port == 0 => return Err("Unix sockets are not supported".into()),
            _ if self.directive.is_none() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            None if self.domain == "ipv4" || !has_ipv6() => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            None if !is_ipv6_only => return Ok(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), self.port)),
            None => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            Some(host) => {
                let found = (host, self.port).to_socket_addrs().into_iter().flatten();
                let found =
                    found.filter(|found| found.is_ipv6() || !is_ipv6_only).min_by_key(SocketAddr::is_ipv6);
                found.ok_or_else(|| format!("`{host}` has no address"))?.ip()
            }
        };
        if ip.is_unspecified() && (ip.is_ipv6() || is_ipv6_only) {
            return Err("it would accept IPv4 as well as IPv6".into());
        }
        Ok(SocketAddr::new(ip, self.port))
    }
}

fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// Refers to the original TLS files, so that their renewal keeps working.
fn set_certificates(
    opened: &[Listener],
    access: &Access,
    conversion: &mut Conversion,
) -> Result<(), CliError> {
    if let Some(first) = opened.iter().find_map(|listener| listener.certificate.as_ref()) {
        conversion.gateway.set_path("cert_file", Some(first.chain_file.as_path()));
        conversion.gateway.set_path("key_file", Some(first.key_file.as_path()));
        for listener in opened {
            if listener.certificate.as_ref().is_some_and(|own| own != first) {
                listener
                    .note(format!("all TLS listeners present {}", first.chain_file.display()), conversion);
            }
        }
    }
    if let Some(authorities) = &access.client_authorities {
        let bundle = authorities.bundle("client-ca.pem", conversion)?;
        conversion.gateway.set_path("client_ca_file", bundle.as_deref());
        conversion.gateway.set_path("client_crl_file", access.crl_file.as_deref());
    }
    Ok(())
}

/// Allows the origins that every WebSocket listener allows. Mosquitto allows all by default.
fn set_origins(opened: &mut [Listener], conversion: &mut Conversion) {
    let mut common: Option<Vec<String>> = None;
    for listener in opened.iter_mut().filter(|listener| listener.is_websocket()) {
        let directives = listener.rest.take_all(&["websockets_origin"]);
        let own: Vec<String> = directives.iter().map(|origin| quoted(&origin.value)).collect();
        if !own.is_empty() {
            common.get_or_insert_with(|| own.clone()).retain(|origin| own.contains(origin));
        }
    }
    if opened.iter().any(Listener::is_websocket) {
        conversion.gateway.set_list("origins", &common.unwrap_or_else(|| vec![quoted("*")]));
    }
}

/// Converts the limits on connections to one limit for all listeners.
fn set_clients_max(
    opened: &mut [Listener],
    global: &mut Section,
    conversion: &mut Conversion,
) -> Result<(), CliError> {
    let mut limited: Vec<(Directive, u64)> = Vec::new();
    for directive in opened.iter_mut().filter_map(|listener| listener.rest.take("max_connections")) {
        limited.extend(directive.limit()?.map(|limit| (directive, limit)));
    }
    let mut limits: Vec<u64> = Vec::new();
    if !limited.is_empty() && limited.len() == opened.len() {
        limits.push(limited.iter().fold(0, |sum: u64, (_, limit)| sum.saturating_add(*limit)));
    }
    for (directive, _) in limited.iter().filter(|_| opened.len() > 1) {
        conversion.note(directive, "`gateway.clients_max` limits all listeners together");
    }
    for directive in global.take_all(&["global_max_clients", "global_max_connections"]) {
        limits.extend(directive.limit()?);
    }
    if let Some(limit) = limits.into_iter().min() {
        conversion.gateway.set("clients_max", limit.min(1_000_000));
    }
    Ok(())
}
