//! Former names of public types.

use crate::{FairLimiter, FairPermit};

#[deprecated(since = "0.2.0", note = "renamed to `FairLimiter`")]
#[doc(hidden)]
pub type Turns = FairLimiter;

#[deprecated(since = "0.2.0", note = "renamed to `FairPermit`")]
#[doc(hidden)]
pub type Turn<'a> = FairPermit<'a>;
