//! Validation rules for text values.

use std::net::{Ipv4Addr, SocketAddr};

use macula_discovery::{AdvertisedAddr, Seed, SeedError};
use macula_proto::{NodeId, Realm};
use macula_trust::Ticket;

use crate::value::Rule;
use crate::value::ip_range::IpRange;
use crate::value::listener::ListenerSetting;
use crate::value::service::ServiceSetting;
use crate::value::tag::Tag;
use crate::value::{filter, web_origin};

pub(crate) const NODE_ID: Rule = Rule {
    expects: "`auto`, or a node id of 52 characters a-z, 2-7 (base32)",
    check: |text| match text {
        "auto" => Ok(()),
        id => id.parse::<NodeId>().map(drop).map_err(|error| error.to_string()),
    },
};

pub(crate) const FOUNDER: Rule = Rule {
    expects: "a node id of 52 characters a-z, 2-7 (base32)",
    check: |text| text.parse::<NodeId>().map(drop).map_err(|error| error.to_string()),
};

pub(crate) const NODE_NAME: Rule = Rule {
    expects: "a name of 1 to 32 letters, digits, `_`, `-` and dots, not beginning with a dot",
    check: macula_membership::names::check_name,
};

pub(crate) const LISTEN: Rule = Rule {
    expects: "an IP address and a port, as in `0.0.0.0:4000` or `[::]:4000`",
    check: |text| text.parse::<SocketAddr>().map(drop).map_err(|_| format!("`{text}` is not valid")),
};

pub(crate) const ADVERTISED: Rule = Rule {
    expects: "a host name or IP address with an optional port, as in `home.example.org` or `192.0.2.1:4000`",
    check: |text| match text.parse::<AdvertisedAddr>() {
        Err(SeedError::Form(_)) => Err(format!("`{text}` is not valid")),
        Err(error) => Err(error.to_string()),
        Ok(addr) if addr.ip().is_some_and(|ip| ip.is_unspecified()) => {
            Err(format!("`{text}` is a wildcard address"))
        }
        Ok(_) => Ok(()),
    },
};

pub(crate) const HTTP: Rule = Rule {
    expects: "an IP address and a port, as in `127.0.0.1:8080`, or just a port",
    check: |text| http_addr(text).map(drop).ok_or_else(|| format!("`{text}` is not valid")),
};

/// Parses a listen address. A bare port refers to the loopback interface.
pub(crate) fn http_addr(text: &str) -> Option<SocketAddr> {
    match text.strip_prefix("localhost:").unwrap_or(text).parse::<u16>() {
        Ok(port) => Some((Ipv4Addr::LOCALHOST, port).into()),
        Err(_) => text.parse().ok(),
    }
}

pub(crate) const LISTENER: Rule = Rule {
    expects: "a protocol, an address and optional authentication methods, as in `mqtt 127.0.0.1:1884 anonymous`",
    check: |text| text.parse::<ListenerSetting>().map(drop),
};

pub(crate) const TCP_LISTEN: Rule = Rule {
    expects: "an IP address and a port, as in `192.0.2.1:443`, or `:443` for all addresses",
    check: |text| listen_addr(text).map(drop).ok_or_else(|| format!("`{text}` is not valid")),
};

/// Parses a socket address. `:PORT` refers to all interfaces.
pub(crate) fn listen_addr(text: &str) -> Option<SocketAddr> {
    let wildcard = || format!("[::]:{}", text.strip_prefix(':')?).parse().ok();
    text.parse().ok().or_else(wildcard)
}

pub(crate) const ORIGIN: Rule = Rule {
    expects: "a web origin, as in `https://home.example.org` or `http://192.0.2.7:8123`, or `*`",
    check: |text| if text == "*" { Ok(()) } else { web_origin::normalised(text).map(drop) },
};

pub(crate) const HOST: Rule = Rule {
    expects: "a host name without a port, as in `macula.example.org`",
    check: |text| if is_host_name(text) { Ok(()) } else { Err(format!("`{text}` is not valid")) },
};

/// Returns whether `text` is an ASCII host name, with or without a final dot.
pub(crate) fn is_host_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let mut labels = text.strip_suffix('.').unwrap_or(text).split('.');
    text.len() <= 253 && labels.all(|label| !label.is_empty() && label.chars().all(allowed))
}

pub(crate) const IP_RANGE: Rule = Rule {
    expects: "an IP address or a network, as in `127.0.0.1` or `10.0.0.0/8`",
    check: |text| text.parse::<IpRange>().map(drop).map_err(|error| error.to_string()),
};

pub(crate) const REALM: Rule = Rule {
    expects: "a realm name",
    check: |text| text.parse::<Realm>().map(drop).map_err(|error| error.to_string()),
};

pub(crate) const FILTER: Rule = Rule {
    expects: "an MQTT topic filter, as in `zigbee2mqtt/+/set` or `meters/#`",
    check: |text| filter::pattern(text).map(drop),
};

pub(crate) const TOPIC: Rule = Rule {
    expects: "an MQTT topic without wildcards, as in `sites`",
    check: |text| filter::topic(text).map(drop),
};

pub(crate) const TAG: Rule = Rule {
    expects: "`name=value`, with a name of 1 to 64 letters, digits, `_`, `-` and dots, and a value without commas, control \
              characters or surrounding white space",
    check: |text| text.parse::<Tag>().map(drop).map_err(|error| error.to_string()),
};

pub(crate) const SERVICE: Rule = Rule {
    expects: "`name=host:port`, with a name of 1 to 32 letters, digits, `_` and `-`",
    check: |text| text.parse::<ServiceSetting>().map(drop),
};

pub(crate) const SEED: Rule = Rule {
    expects: "a host name or IP address with a port, as in `seed.example.org:4000`, or a domain with SRV records, as in `example.org`",
    check: |text| text.parse::<Seed>().map(drop).map_err(|error| error.to_string()),
};

pub(crate) const DNS_SERVER: Rule = Rule {
    expects: "the IP address and port of a DNS server, as in `192.0.2.53:53`",
    check: |text| match text.parse::<SocketAddr>() {
        _ if !cfg!(feature = "dns") => {
            Err("the program must be built with the feature `dns` of the crate `macula`".into())
        }
        Ok(addr) if addr.port() != 0 && !addr.ip().is_unspecified() => Ok(()),
        _ => Err(format!("`{text}` is not valid")),
    },
};

pub(crate) const COLLECTOR: Rule = Rule {
    expects: "the address of a collector, as in `http://127.0.0.1:4318`",
    check: |text| match text.strip_prefix("http://") {
        // The value is visible to everyone who can read the configuration.
        _ if text.contains('@') => Err("it must not contain a user name or password".into()),
        _ if !cfg!(feature = "otel") => {
            Err("the program must be built with the feature `otel` of the crate `macula`".into())
        }
        None => Err(format!("`{text}` does not begin with `http://`")),
        Some(host) if host.is_empty() || host.starts_with('/') => Err(format!("`{text}` has no host")),
        Some(_) => Ok(()),
    },
};

pub(crate) const DATABASE: Rule = Rule {
    expects: "the address at which a database accepts line protocol, as in `http://127.0.0.1:8086/write?db=readings`",
    check: |text| {
        let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
        let rest = rest.ok_or("it must begin with `http://` or `https://`")?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let parameters = || path.split(['?', '&']).skip(1).filter_map(|parameter| parameter.split_once('='));
        // The value is visible to everyone who can read the configuration.
        if host.contains('@') || parameters().any(|(name, _)| ["p", "password", "token"].contains(&name)) {
            Err("it must not contain a password: put that into `history.credentials_file`".into())
        } else if host.is_empty() || path.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            Err("it must have a host and a path, and only visible ASCII characters".into())
        } else if parameters()
            .any(|(name, value)| name == "precision" && !["n", "ns", "nanosecond"].contains(&value))
        {
            Err("times are in nanoseconds, so remove `precision`".into())
        } else {
            Ok(())
        }
    },
};

pub(crate) const LOG_NAME: Rule = Rule {
    expects: "the name of a log",
    check: |text| text.parse::<macula_proto::Name>().map(drop).map_err(|error| error.to_string()),
};

pub(crate) const TICKET: Rule = Rule {
    expects: "a ticket, as printed by `macula_ctl invite`",
    check: |text| text.parse::<Ticket>().map(drop).map_err(|error| error.to_string()),
};

/// Checks the syntax of a path, without accessing the file system.
pub(crate) fn path(text: &str) -> Result<(), String> {
    let is_for_windows = cfg!(windows) || text.get(1..2) == Some(":");
    match text.trim() {
        "" => Err("it is empty".into()),
        path if path.contains('\0') => Err("it contains a NUL byte".into()),
        path if is_for_windows && path.contains(char::is_control) => {
            Err("it contains a control character: double each backslash, or use single quotes".into())
        }
        _ => Ok(()),
    }
}

pub(crate) const ALPN: Rule = Rule {
    expects: "a protocol name of 1 to 255 bytes",
    check: |text| match text.len() {
        1..=255 => Ok(()),
        bytes => Err(format!("it has {bytes} bytes")),
    },
};

/// The description of a valid log filter in error messages.
pub(crate) const LOG_FILTER: &str = "a level (off, error, warn, info, debug, trace), optionally followed by comma-separated levels for modules, as in \
     `info,macula_transport=debug`";

/// Parses a log filter and normalizes the spelling of its levels.
pub(crate) fn log_filter(text: &str) -> Result<String, String> {
    let directives: Result<Vec<_>, _> = text.split(',').map(|part| directive(part.trim())).collect();
    directives.map(|directives| directives.join(","))
}

fn directive(text: &str) -> Result<String, String> {
    let (target, level) = match text.rsplit_once('=') {
        Some((target, level)) => (Some(target.trim()), level.trim()),
        None => (None, text),
    };
    let module = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':' | '-');
    if target.is_some_and(|target| target.is_empty() || !target.chars().all(module)) {
        return Err(format!("`{text}` has no valid module name"));
    }
    let level = match &*level.to_ascii_lowercase() {
        level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => level.to_owned(),
        "warning" => "warn".into(),
        _ => return Err(format!("`{level}` is not a log level")),
    };
    Ok(target.map_or_else(|| level.clone(), |target| format!("{target}={level}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(rule: Rule, text: &str) -> Option<String> {
        (rule.check)(text).err()
    }

    #[test]
    fn node_name_is_a_safe_file_name() {
        for good in ["node", "edge-1.be_2", "A", &"x".repeat(32)] {
            assert_eq!(error(NODE_NAME, good), None, "{good}");
        }
        for bad in ["", "..", ".hidden", "a/b", "a b", "é", &"x".repeat(33)] {
            assert!(error(NODE_NAME, bad).is_some(), "{bad}");
        }
    }

    #[test]
    fn wildcard_address_can_be_bound_but_not_advertised() {
        for addr in ["0.0.0.0:4000", "[::]:0", "192.0.2.1:4000"] {
            assert_eq!(error(LISTEN, addr), None, "{addr}");
        }
        assert_eq!(error(LISTEN, "localhost:4000"), Some("`localhost:4000` is not valid".into()));
        assert_eq!(error(ADVERTISED, "192.0.2.1:4000"), None);
        assert_eq!(error(ADVERTISED, "[::]:4000"), Some("`[::]:4000` is a wildcard address".into()));
        assert_eq!(
            error(ADVERTISED, "192.0.2.1:0"),
            Some("invalid port in `192.0.2.1:0`: expected 1 to 65535".into())
        );
        assert_eq!(error(ADVERTISED, "0.0.0.0"), Some("`0.0.0.0` is a wildcard address".into()));
    }

    #[test]
    fn bare_port_means_loopback() {
        for (text, addr) in [
            ("8080", "127.0.0.1:8080"),
            ("localhost:8080", "127.0.0.1:8080"),
            ("0.0.0.0:8443", "0.0.0.0:8443"),
            ("[::1]:0", "[::1]:0"),
        ] {
            assert_eq!(http_addr(text), addr.parse().ok(), "{text}");
        }
        for bad in ["", ":8080", "65536", "http://127.0.0.1:8080", "macula.example.org:8080"] {
            assert!(error(HTTP, bad).is_some(), "{bad}");
        }
        assert_eq!(error(HOST, "macula.example.org"), None);
        assert!(error(HOST, "macula.example.org:8080").is_some());
    }

    #[test]
    fn node_id_is_auto_or_base32() {
        assert_eq!(error(NODE_ID, "auto"), None);
        assert_eq!(error(NODE_ID, &NodeId::from_bytes([3; 32]).to_string()), None);
        assert!(error(NODE_ID, "abc").is_some());
    }

    #[test]
    fn log_filters_are_levels_by_module() {
        for good in ["info", "off", "warn,macula_dht=trace", "info,macula::supervisor=debug"] {
            assert_eq!(log_filter(good), Ok(good.into()));
        }
        assert_eq!(log_filter("INFO, macula_DHT = Warning"), Ok("info,macula_DHT=warn".into()));
        assert_eq!(log_filter("loud"), Err("`loud` is not a log level".into()));
        assert_eq!(log_filter("info,"), Err("`` is not a log level".into()));
        assert_eq!(log_filter("=info"), Err("`=info` has no valid module name".into()));
    }

    #[test]
    fn alpn_length_is_1_to_255_bytes() {
        assert_eq!(error(ALPN, "macula/1"), None);
        assert_eq!(error(ALPN, ""), Some("it has 0 bytes".into()));
        assert_eq!(error(ALPN, &"x".repeat(256)), Some("it has 256 bytes".into()));
    }
}
