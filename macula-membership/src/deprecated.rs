//! Former names of public items.

use std::collections::BTreeSet;

use macula_proto::{NodeId, Timestamp, Verifier};
use macula_transport::Transport;

use crate::{Effects, Machine, Member, Swim, SyncError};

#[deprecated(since = "0.2.0", note = "use `UnconfirmedSuspicion`")]
#[doc(hidden)]
pub use crate::UnconfirmedSuspicion as Doubt;

#[deprecated(since = "0.2.0", note = "renamed to `fetch_members`")]
#[doc(hidden)]
pub async fn look<T: Transport>(
    transport: &T,
    peer: NodeId,
    verifier: &dyn Verifier,
) -> Result<Vec<Member>, SyncError> {
    crate::fetch_members(transport, peer, verifier).await
}

impl Machine {
    #[deprecated(since = "0.2.0", note = "renamed to `set_expelled`")]
    #[doc(hidden)]
    pub fn bar(&mut self, now: Timestamp, expelled: BTreeSet<NodeId>, out: &mut Effects) {
        self.set_expelled(now, expelled, out);
    }
}

impl<T: Transport> Swim<T> {
    #[deprecated(since = "0.2.0", note = "renamed to `set_expelled`")]
    #[doc(hidden)]
    pub fn bar(&self, expelled: BTreeSet<NodeId>) {
        self.set_expelled(expelled);
    }
}
