//! The node's side of the interface to a plugin host.

use std::sync::Arc;

use bytes::Bytes;
use macula_proto::{Domain, Events, seal};
use prost::Message as _;

use crate::Operator;
use crate::plugin::PluginHost;

/// Plugin integration.
impl<'a> Operator<'a> {
    /// Returns the attached plugin host, through which plugins are deployed and inspected.
    pub fn plugins(self) -> Option<&'a Arc<dyn PluginHost>> {
        self.node.inner.plugins.get()
    }

    /// Attaches a plugin host, which then appears in the admin API and shuts down with the node. Returns `false`
    /// if one is already attached.
    pub fn attach_plugins(self, host: Arc<dyn PluginHost>) -> bool {
        self.node.inner.plugins.set(host).is_ok()
    }

    /// Returns an event source whose reports appear in this node's [`events`](Self::events), for use by a plugin
    /// host.
    pub fn plugin_events(self) -> Events {
        self.node.inner.core.events.clone()
    }

    /// Signs a plugin's deployment with the node's key, and returns the encoded envelope. The signature is not
    /// valid for any other purpose.
    pub fn sign_deployment(self, deployment: Bytes) -> Bytes {
        seal(&*self.node.inner.signer, Domain::PLUGIN, deployment).encode_to_vec().into()
    }
}
