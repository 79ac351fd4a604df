//! Crash scenario: random nodes are killed and restarted, and membership must converge each time.

use std::time::Duration;

use super::rig::Rig;
use crate::chaos::{self, BOUND};
use crate::figure::Figure;

const NODES: u8 = 7;
const TIME: Duration = Duration::from_secs(45);

pub(super) fn run(rig: &Rig) -> Result<Vec<Figure>, String> {
    let recovery = chaos::crashes(&rig.binary()?, &rig.home()?, NODES, TIME, fastrand::u64(..))?;
    Ok(vec![
        Figure::at_least("fault: processes killed", recovery.kills.into(), 1),
        Figure::within("longest time until all agree on the members", recovery.agreement, BOUND),
        Figure::within("longest time from then until a message reaches all", recovery.delivery, BOUND),
    ])
}
