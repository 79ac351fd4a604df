//! An operator's decisions about a node that was restored or copied.

use std::io;

use macula_transport::QuicTransport;
use macula_transport::runtime::anywhere;

use crate::Operator;

/// Restored and copied nodes.
impl Operator<'_> {
    /// Lets a restored node stop waiting for the members that it may have had, and returns whether it was waiting.
    ///
    /// The caller confirms that the original node is off, and that the absent members are gone or had no vote. Otherwise,
    /// entries that they have confirmed since the backup are lost. A restored or copied node may then also change its
    /// roles with a ticket.
    ///
    /// A new server that waits for the absent members of a Raft group founds an empty group in its place.
    ///
    /// # Errors
    /// The system's error if the decision cannot be saved.
    pub async fn resume_after_restore(self) -> io::Result<bool> {
        #[cfg(feature = "coordination")]
        if self.node.inner.groups.layer.replace_absent_groups() {
            return Ok(true);
        }
        match &self.node.inner.restoration {
            Some(restoration) => anywhere(restoration.confirm()).await,
            None => Ok(false),
        }
    }

    /// Lets a restored node stop waiting for its clock to reach the time of the backup, and returns whether it was waiting.
    ///
    /// The caller confirms that the clock is right, and that the one which has dated the backup was ahead. Fencing tokens
    /// continue from the clock, so they may repeat those that were issued since the backup.
    ///
    /// # Errors
    /// The system's error if the decision cannot be saved.
    pub async fn trust_clock_after_restore(self) -> io::Result<bool> {
        match &self.node.inner.restoration {
            Some(restoration) => anywhere(restoration.trust_clock()).await,
            None => Ok(false),
        }
    }

    /// Returns the reason why this node may be a copy of one that is running, if there is any. It must then not connect to
    /// other systems, which would take it for the original.
    pub fn copy_warning(self) -> Option<String> {
        let inner = &self.node.inner;
        if inner.config.load().node.isolated {
            return Some("`node.isolated` is set".into());
        }
        if let Some(original) = inner.core.transport.as_quic().and_then(QuicTransport::stands_by_for) {
            return Some(format!("another process with this node's key runs at {original}"));
        }
        inner.restoration.as_ref()?.copy_warning()
    }
}
