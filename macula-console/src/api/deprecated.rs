//! Former names of renamed types.

#[deprecated(since = "0.2.0", note = "renamed to `GatewayListener`")]
#[doc(hidden)]
pub type Door = super::GatewayListener;

#[deprecated(since = "0.2.0", note = "renamed to `StateDelta`")]
#[doc(hidden)]
pub use super::StateDelta as StateNews;

#[deprecated(since = "0.2.0", note = "renamed to `StateLocation`")]
#[doc(hidden)]
pub type StatePlace = super::StateLocation;
