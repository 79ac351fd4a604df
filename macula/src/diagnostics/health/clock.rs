//! The health check of the system clock.

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::CLOCK;
use macula_stream::MeshClock;

/// Returns a warning if the clock is not set, or if most peers disagree with it.
pub(super) fn clock_check(clock: MeshClock<'_>) -> Option<HealthFinding> {
    let message = if clock.is_set() {
        let (peer, lead_ms) = clock.skew()?;
        let relation = if lead_ms > 0 { "behind" } else { "ahead of" };
        let seconds = lead_ms.unsigned_abs() / 1_000;
        format!("this machine's clock is {seconds}s {relation} that of node {}", peer.short())
    } else {
        "this machine's clock has not been set".into()
    };
    let advice = "synchronize the clock that is wrong, for example with `timedatectl set-ntp true`";
    Some(Finding::warning(CLOCK, message, advice))
}
