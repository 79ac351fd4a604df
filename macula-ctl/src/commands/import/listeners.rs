//! Converts listeners and their TLS settings.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use macula::config::ListenerKind;

use super::access::{Access, Issuers, Passwords, SharedAccess};
use super::add_on;
use super::authorities::Authorities;
use super::certificate::Certificate;
use super::conf::{MosquittoConfig, Section};
use super::conversion::{Conversion, quoted};
use super::directive::{Directive, LineError};
use super::directives::is_opaque_restriction;
use crate::error::CliError;

const DEFAULT_PORT: u16 = 1883;

/// Directives that prevent the conversion of their listener, each with the reason.
const UNSUPPORTED: [(&str, &str); 5] = [
    (
        "bind_interface",
        "it cannot be bound to an interface. Remove this line, add the address from \
         `ip -brief address` to the `listener` line, and import again",
    ),
    ("mount_point", "its clients cannot be confined to a mount point"),
    ("psk_hint", "pre-shared keys are not supported"),
    ("enable_proxy_protocol", "the PROXY protocol is not supported"),
    ("tls_engine", "OpenSSL engines are not supported"),
];

/// The parts of the listeners that other conversions need.
#[derive(Debug)]
pub(super) struct Listeners {
    /// The settings that the gateway applies to all listeners.
    pub(super) access: SharedAccess,
    /// The address of mosquitto's first listener for MQTT without TLS.
    pub(super) plain_address: Option<SocketAddr>,
}

/// A listener that the gateway could open.
struct Listener {
    /// The directive that opens it, unless it is the loopback listener of a configuration without any.
    directive: Option<Directive>,
    kind: ListenerKind,
    /// At least one address, those for IPv4 first.
    addresses: Vec<SocketAddr>,
    certificate: Option<Certificate>,
    authorities: Option<Authorities>,
    access: Access,
    rest: Section,
}

pub(super) fn convert(
    config: &mut MosquittoConfig,
    conversion: &mut Conversion,
) -> Result<Listeners, CliError> {
    let mut listeners = read_all(config, conversion)?;
    let plain = listeners.iter().find(|listener| listener.kind == ListenerKind::Mqtt);
    let plain_address = plain.map(|listener| listener.addresses[0]);
    // Where listeners conflict, those for other machines win.
    macula_proto::sort::by_key(&mut listeners, Listener::is_loopback);
    let mut accesses: Vec<&mut Access> = listeners.iter_mut().map(|listener| &mut listener.access).collect();
    let access = SharedAccess::select(&mut accesses);
    for listener in &listeners {
        listener.note_differences(conversion);
    }
    let mut opened = listeners;
    conversion.omits_listeners |= opened.extract_if(.., |it| it.access.methods().is_empty()).count() > 0;
    set_addresses(&opened, &access, conversion);
    set_certificates(&opened, &access, conversion)?;
    set_origins(&mut opened, conversion);
    set_clients_max(&mut opened, &mut config.global, conversion);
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
    let global_plugins = config.global.take_stock_plugins();
    let add_on_file = add_on::take_password_file(&mut config.global, conversion);
    let mut shared = Access::take(&mut config.global, is_local_only)?;
    if let Some(file) = add_on_file {
        shared.allows_anonymous = false;
        shared.passwords = Some(Passwords::AddOn(file));
    }
    let is_broker_restricted = config.global.has(is_opaque_restriction);
    let mut listeners: Vec<Listener> = Vec::new();
    for mut section in sections {
        let mut access =
            if config.is_per_listener { Access::take(&mut section, is_local_only)? } else { shared.clone() };
        let own_plugins = section.take_stock_plugins();
        let is_restricted = is_broker_restricted || section.has(is_opaque_restriction);
        let mut plugins = global_plugins.iter().chain(&own_plugins);
        let added = plugins.try_for_each(|plugin| access.add_plugin(plugin, conversion));
        let listener = added.and_then(|()| Listener::read(section, access, is_restricted, conversion));
        match conversion.or_note(listener, "the listener is not opened").flatten() {
            Some(listener) => listeners.push(listener),
            None => conversion.omits_listeners = true,
        }
    }
    Ok(listeners)
}

/// Sets the addresses and the authentication methods. Listeners get methods of their own only if the gateway's
/// settings cannot describe them all.
fn set_addresses(opened: &[Listener], access: &SharedAccess, conversion: &mut Conversion) {
    let are_alike = access.issuers.is_none()
        && opened.iter().all(|listener| listener.access.methods() == opened[0].access.methods());
    let mut keys: Vec<ListenerKind> = Vec::new();
    let mut entries: Vec<String> = Vec::new();
    for Listener { kind, addresses, access, .. } in opened {
        for address in addresses {
            if !are_alike {
                entries.push(quoted(&format!("{kind} {address} {}", access.methods().join(" "))));
            } else if *kind == ListenerKind::MqttWebSocketTls || keys.contains(kind) {
                entries.push(quoted(&format!("{kind} {address}")));
            } else {
                conversion.gateway.set_text(kind.as_str(), &address.to_string());
                keys.push(*kind);
            }
        }
    }
    conversion.gateway.set_list("listeners", &entries);
    let anonymous = match are_alike && opened.iter().any(|listener| listener.access.allows_anonymous) {
        false => "never",
        true if opened.iter().all(Listener::is_loopback) => "local",
        true => "always",
    };
    conversion.gateway.set_text("anonymous", anonymous);
}

impl Listener {
    /// Reads a listener's section. Returns `None` after reporting it if it has no equivalent.
    fn read(
        mut section: Section,
        mut access: Access,
        is_restricted: bool,
        conversion: &mut Conversion,
    ) -> Result<Option<Self>, LineError> {
        let mut refuse = |directive: &Directive, reason: &str| -> Result<Option<Self>, LineError> {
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
        let addresses = match (binding.addresses(&mut access.changes), &binding.directive) {
            (Ok(addresses), _) => addresses,
            (Err(reason), Some(directive)) => return refuse(directive, &reason),
            (Err(_), None) => return Ok(None),
        };
        let certificate = match (section.take("certfile"), section.take("keyfile")) {
            (Some(chain), Some(key)) => Some(Certificate::new(chain, &key)?),
            (Some(half), None) | (None, Some(half)) => {
                return refuse(&half, "TLS needs `certfile` and `keyfile`");
            }
            (None, None) => None,
        };

        if let Some(allows_anonymous) = section.take_flag("listener_allow_anonymous")? {
            access.allows_anonymous = allows_anonymous;
        }
        access.rules.is_client_user = section.take_flag("use_username_as_clientid")? == Some(true);
        // A client needs a user name to get an id.
        access.allows_anonymous &= !access.rules.is_client_user;
        let authorities = Authorities::take(&mut section, "")?;
        let crl_file = section.take_path("crlfile")?;
        let is_named_by_identity = section.take_flag("use_identity_as_username")? == Some(true);
        let is_named_by_subject = section.take_flag("use_subject_as_username")? == Some(true);
        if let Some(required) = section.take("require_certificate")
            && required.flag()?
        {
            let Some(authorities) = authorities.clone().filter(|_| certificate.is_some()) else {
                return refuse(&required, "client certificates need `certfile`, `keyfile` and `cafile`");
            };
            if is_named_by_subject && !is_named_by_identity && access.rules.acl_file.is_some() {
                let reason = "users are named after a certificate's common name, not its subject. Use \
                              `use_identity_as_username true`, rename the users in the ACL file, and import again";
                return refuse(&required, reason);
            }
            access.issuers = Some(Issuers { authorities, crl_file });
            access.is_named_by_certificate = is_named_by_identity || is_named_by_subject;
        }
        conversion.omits_listeners |= is_restricted;
        if is_restricted || access.is_named_by_certificate {
            access.allows_anonymous = false;
            access.passwords = None;
            access.is_named_by_certificate &= !is_restricted;
        }
        if access.methods().is_empty() {
            access.passwords = Some(Passwords::Empty);
        }

        let kind = match (is_websocket, certificate.is_some()) {
            (false, false) => ListenerKind::Mqtt,
            (false, true) => ListenerKind::MqttTls,
            (true, false) => ListenerKind::MqttWebSocket,
            (true, true) => ListenerKind::MqttWebSocketTls,
        };
        Ok(Some(Self {
            directive: binding.directive,
            kind,
            addresses,
            certificate,
            authorities,
            access,
            rest: section,
        }))
    }

    fn is_loopback(&self) -> bool {
        self.addresses.iter().all(|address| address.ip().is_loopback())
    }

    fn is_websocket(&self) -> bool {
        matches!(self.kind, ListenerKind::MqttWebSocket | ListenerKind::MqttWebSocketTls)
    }

    /// Reports how clients will find this listener changed.
    fn note_differences(&self, conversion: &mut Conversion) {
        for change in &self.access.changes {
            self.note(change, conversion);
        }
        if self.access.methods().is_empty() {
            self.note("not opened, because it would admit no client", conversion);
        } else if self.access.rules.is_client_user {
            self.note("clients keep their own ids, so one user can connect several times", conversion);
        }
        if self.is_websocket() && self.access.allows_anonymous {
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
    fn take(section: &mut Section) -> Result<Self, LineError> {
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

    /// Returns the equivalent addresses, or the reason why there are none. Adds any difference to `changes`.
    fn addresses(&self, changes: &mut Vec<String>) -> Result<Vec<SocketAddr>, String> {
        let serves_ipv4 = self.domain != "ipv6";
        let serves_ipv6 = self.domain != "ipv4" && has_ipv6();
        let mut ips: Vec<IpAddr> = match self.host.as_deref() {
            _ if self.port == 0 => return Err("Unix sockets are not supported".into()),
            _ if self.directive.is_none() => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
            // The gateway accepts IPv4 on this address too.
            None if serves_ipv4 && serves_ipv6 => return Ok(vec![(Ipv6Addr::UNSPECIFIED, self.port).into()]),
            None => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
            Some(host) => {
                (host, self.port).to_socket_addrs().into_iter().flatten().map(|found| found.ip()).collect()
            }
        };
        ips.retain(|ip| if ip.is_ipv4() { serves_ipv4 } else { serves_ipv6 });
        ips.sort();
        ips.dedup();
        if ips.is_empty() {
            return Err("it has no address on this machine".into());
        }
        if ips == [Ipv6Addr::UNSPECIFIED] {
            ips = vec![Ipv6Addr::LOCALHOST.into()];
            let change = "it serves only ::1, because `::` would accept IPv4 too. To serve both, use one \
                          listener without an address or `socket_domain`, and import again";
            changes.push(change.into());
        }
        Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, self.port)).collect())
    }
}

fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// Refers to the original TLS files where possible, so that their renewal keeps working.
fn set_certificates(
    opened: &[Listener],
    access: &SharedAccess,
    conversion: &mut Conversion,
) -> Result<(), CliError> {
    if let Some(first) = opened.iter().find_map(|listener| listener.certificate.as_ref()) {
        let (same, others): (Vec<&Listener>, Vec<&Listener>) = opened
            .iter()
            .filter(|listener| listener.certificate.is_some())
            .partition(|listener| listener.certificate.as_ref().is_some_and(|own| own.has_same_files(first)));
        let authorities: Vec<&Authorities> =
            same.iter().filter_map(|listener| listener.authorities.as_ref()).collect();
        let chain_file = first.chain_file(&authorities, conversion)?;
        conversion.gateway.set_path("cert_file", Some(chain_file.as_path()));
        conversion.gateway.set_path("key_file", Some(first.key_file.as_path()));
        for listener in others {
            listener.note(format!("all TLS listeners present {}", chain_file.display()), conversion);
        }
    }
    if let Some(Issuers { authorities, crl_file }) = &access.issuers {
        let bundle = authorities.bundle("client-ca.pem", conversion)?;
        conversion.gateway.set_path("client_ca_file", bundle.as_deref());
        conversion.gateway.set_path("client_crl_file", crl_file.as_deref());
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
fn set_clients_max(opened: &mut [Listener], global: &mut Section, conversion: &mut Conversion) {
    let limited: Vec<(Directive, u64)> = opened
        .iter_mut()
        .filter_map(|listener| conversion.take_limit(&mut listener.rest, "max_connections"))
        .collect();
    let mut limits: Vec<u64> = Vec::new();
    if !limited.is_empty() && limited.len() == opened.len() {
        limits.push(limited.iter().fold(0, |sum: u64, (_, limit)| sum.saturating_add(*limit)));
    }
    for (directive, _) in limited.iter().filter(|_| opened.len() > 1) {
        conversion.note(directive, "`gateway.clients_max` limits all listeners together");
    }
    for name in ["global_max_clients", "global_max_connections"] {
        limits.extend(conversion.take_limit(global, name).map(|(_, limit)| limit));
    }
    if let Some(limit) = limits.into_iter().min() {
        conversion.gateway.set("clients_max", limit.min(1_000_000));
        // Mosquitto lets one user take all connections.
        conversion.gateway.set("user_share_percent", 100);
    }
}
