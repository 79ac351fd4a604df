//! The gateway's listeners, and the syntax of `gateway.listeners`.

use std::net::SocketAddr;
use std::str::FromStr;

use crate::schema::field::{Field as _, ListenerKind};
use crate::schema::rule::http_addr;
use crate::value::Value;

/// A listener of the gateway, parsed from `KIND ADDRESS [METHOD]…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListenerSetting {
    /// The configuration key that enables the listener.
    pub key: &'static str,
    /// The protocol that it serves.
    pub kind: ListenerKind,
    /// The address to bind, whose port may be 0.
    pub addr: SocketAddr,
    /// The listener's own authentication methods. If `None`, the gateway's settings apply.
    pub methods: Option<AuthMethods>,
}

/// The ways in which the clients of one listener may sign in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthMethods {
    /// Whether clients without credentials sign in as `anonymous`.
    pub anonymous: bool,
    /// Whether the passwords in the users file are accepted.
    pub password: bool,
    /// Whether a client certificate signs in its common name.
    pub certificate: bool,
    /// Whether clients need a valid certificate in addition to one of the other methods.
    pub require_certificate: bool,
}

impl ListenerKind {
    /// Returns whether clients must use TLS. The other kinds accept it too.
    pub const fn requires_tls(self) -> bool {
        matches!(self, Self::HttpTls | Self::MqttTls | Self::MqttWebSocketTls)
    }
}

impl ListenerSetting {
    /// The [`key`](Self::key) of all entries of the list.
    pub const LIST_KEY: &str = "gateway.listeners";
}

impl FromStr for ListenerSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let kind = words.next().and_then(|word| ListenerKind::from_value(&Value::Text(word.into())));
        let kind = kind
            .ok_or_else(|| format!("`{text}` must begin with one of {}", ListenerKind::WORDS.join(", ")))?;
        let addr = words.next().and_then(http_addr);
        let addr = addr.ok_or_else(|| format!("`{text}` needs an IP address and a port after `{kind}`"))?;
        let mut methods: Option<AuthMethods> = None;
        for word in words {
            let methods = methods.get_or_insert_default();
            match word {
                "anonymous" => methods.anonymous = true,
                "password" => methods.password = true,
                "certificate" => methods.certificate = true,
                "require_certificate" => methods.require_certificate = true,
                _ => {
                    return Err(format!(
                        "`{word}` is not `anonymous`, `password`, `certificate` or `require_certificate`"
                    ));
                }
            }
        }
        if methods.is_some_and(|methods| !(methods.anonymous || methods.password || methods.certificate)) {
            return Err(format!("`{text}` admits no client: add `anonymous`, `password` or `certificate`"));
        }
        Ok(Self { key: Self::LIST_KEY, kind, addr, methods })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawConfig;

    #[test]
    fn entries_follow_the_single_listeners() {
        let list = "mqtt 1884 anonymous, mqtt_ws_tls  [::]:8884";
        let config =
            RawConfig::new().set("gateway.mqtt", "1883").set("gateway.listeners", list).build().unwrap();
        let [single, local, secure] = config.gateway.all_listeners()[..] else { panic!("{config:?}") };
        assert_eq!((single.key, single.methods), ("gateway.mqtt", None));
        assert_eq!(local.addr.to_string(), "127.0.0.1:1884");
        assert_eq!(local.methods, Some(AuthMethods { anonymous: true, ..AuthMethods::default() }));
        assert_eq!((secure.kind, secure.methods), (ListenerKind::MqttWebSocketTls, None));
    }

    #[test]
    fn invalid_entries_are_explained() {
        for (entry, advice) in [
            ("0.0.0.0:1883", "must begin with one of http, "),
            ("mqtt anonymous", "needs an IP address and a port"),
            ("mqtt 1883 passwords", "`passwords` is not"),
            ("mqtt_tls 8883 require_certificate", "admits no client"),
            ("mqtt_tls 8883 certificate", "set `gateway.client_ca_file`"),
        ] {
            let error = RawConfig::new().set("gateway.listeners", entry).build().unwrap_err().to_string();
            assert!(error.contains(advice), "{entry}: {error}");
        }
    }
}
