//! The `name=host:port` items in `forward.services`.

use std::net::SocketAddr;
use std::str::FromStr;

/// Maximum length of a service's name.
const NAME_BYTES_MAX: usize = 32;

/// A TCP service that a node offers to other members, such as `ssh=127.0.0.1:22`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceSetting {
    /// The name by which callers ask for it.
    pub name: String,
    /// A host name or IP address, and a port.
    pub address: String,
}

impl FromStr for ServiceSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once('=').ok_or_else(|| format!("`{text}` has no `=`"))?;
        let name = name.trim();
        if !is_word(name) || name.len() > NAME_BYTES_MAX {
            return Err(format!("`{name}` is not a valid name"));
        }
        let address = match address.trim() {
            port if port.parse::<u16>().is_ok() => format!("127.0.0.1:{port}"),
            address if address.contains("://") => return Err(format!("the address of `{name}` is a URL")),
            address => address.to_owned(),
        };
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        if !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Err(format!("the address of `{name}` has no port from 1 to 65535"));
        }
        let is_name =
            host.contains(char::is_alphabetic) && host.trim_end_matches('.').split('.').all(is_word);
        if address.parse::<SocketAddr>().is_err() && !is_name {
            return Err(format!("the address of `{name}` has no valid host; an IPv6 address needs brackets"));
        }
        Ok(Self { name: name.to_owned(), address })
    }
}

fn is_word(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

pub(crate) fn have_distinct_names(services: &[ServiceSetting]) -> bool {
    services.iter().enumerate().all(|(at, service)| services[..at].iter().all(|it| it.name != service.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_a_name_a_host_and_a_port() {
        for (text, address) in
            [("ssh = 22", "127.0.0.1:22"), ("a=[::1]:80", "[::1]:80"), ("b=pv.local:80", "pv.local:80")]
        {
            assert_eq!(text.parse::<ServiceSetting>().unwrap().address, address);
        }
        for (text, cause) in [
            ("ssh", "no `=`"),
            ("a.b=22", "valid name"),
            ("a=127.0.0.256:22", "no valid host"),
            ("a=0", "no port"),
            ("a=192.168.1.5", "no port"),
            ("a=::1:22", "brackets"),
            ("a=http://pv:80", "URL"),
        ] {
            assert!(text.parse::<ServiceSetting>().unwrap_err().contains(cause), "{text}");
        }
    }
}
