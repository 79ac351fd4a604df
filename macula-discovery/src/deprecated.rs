//! Former names of public items.

use crate::{BootstrapPlan, MeshState};

#[deprecated(since = "0.2.0", note = "renamed to `MeshState`")]
#[doc(hidden)]
pub use crate::MeshState as Mood;

impl BootstrapPlan {
    #[deprecated(since = "0.2.0", note = "renamed to `mesh_state`")]
    #[doc(hidden)]
    pub fn mood(&self) -> MeshState {
        self.mesh_state()
    }
}
