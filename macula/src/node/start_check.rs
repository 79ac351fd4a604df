//! Checks that a running node could start again with another configuration.
//!
//! The schema and `macula_config::check` cover values and files. These checks need the node's certificate, its stored
//! data or the machine's addresses.

use std::io::ErrorKind;
use std::net::UdpSocket;

use macula_config::check::invalid;
use macula_transport::{Claims, QuicTransport, Transport as _};

use super::wiring::scope::ScopeMember;
use crate::Node;
use crate::config::{Config, ConfigError, SavedValues};
use crate::data_dir::DataDir;

/// Checks that `node` would come back from a restart with `config` and the values that it has saved. Blocks on disk I/O.
///
/// # Errors
/// Returns the first setting that would stop the start.
pub fn check_restart(node: &Node, config: &Config) -> Result<(), ConfigError> {
    let data_dir = node.inner.data.as_ref().map(DataDir::path);
    let saved_values = SavedValues::open(config.clone(), data_dir)?;
    let mut config = saved_values.next.clone();
    config.check_id(node.node_id())?;
    if let Some(realms) = claims(node).realms {
        config.enter_realms(&realms)?;
    }
    obstacles(node, &saved_values).into_iter().next().map_or(Ok(()), Err)
}

/// Fails if the saved values of `edited` stop a start in a way in which those of `earlier` do not.
pub(super) fn check_edit(
    node: &Node,
    earlier: &SavedValues,
    edited: &SavedValues,
) -> Result<(), ConfigError> {
    let found = obstacles(node, edited);
    if found.is_empty() {
        return Ok(());
    }
    let known = obstacles(node, earlier);
    found.into_iter().find(|error| !known.contains(error)).map_or(Ok(()), Err)
}

fn obstacles(node: &Node, saved_values: &SavedValues) -> Vec<ConfigError> {
    let scope = ScopeMember::plan(&saved_values.next, &claims(node).roles, node.inner.data.as_ref());
    scope.err().into_iter().chain(check_address(node, saved_values).err()).collect()
}

fn claims(node: &Node) -> Claims {
    let identity = node.inner.core.transport.as_quic().map(QuicTransport::identity);
    identity.and_then(|own| own.chain().first().and_then(Claims::of)).unwrap_or_default()
}

/// Fails if the node could not bind its address, unless the start would then fall back to another one.
fn check_address(node: &Node, saved_values: &SavedValues) -> Result<(), ConfigError> {
    const KEY: &str = "node.address";
    let transport = &node.inner.core.transport;
    let address = saved_values.next.node.address;
    if transport.is_in_process()
        || address == node.operator().config().node.address
        || saved_values.has_fallback(KEY)
    {
        return Ok(());
    }
    match UdpSocket::bind(address) {
        Err(error)
            if error.kind() == ErrorKind::AddrInUse && address.port() == transport.local_addr().port() =>
        {
            Ok(())
        }
        // The node falls back to IPv4 on a machine without IPv6.
        Err(error)
            if error.kind() != ErrorKind::AddrInUse && address.is_ipv6() && address.ip().is_unspecified() =>
        {
            Ok(())
        }
        Err(error) => {
            Err(invalid(&saved_values.next, KEY, &format!("the node could not listen there: {error}")))
        }
        Ok(_) => Ok(()),
    }
}
