//! The health check of the system clock.

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::CLOCK;
use macula_proto::NodeId;
use macula_stream::MeshClock;

/// Returns a warning if the clock is not set, or if most peers disagree with it.
pub(super) fn clock_check(clock: MeshClock<'_>) -> Option<HealthFinding> {
    finding(clock.is_set(), clock.skew())
}

fn finding(is_set: bool, skew: Option<(NodeId, i64)>) -> Option<HealthFinding> {
    let message = if is_set {
        let (peer, lead_ms) = skew?;
        let relation = if lead_ms > 0 { "behind" } else { "ahead of" };
        let seconds = lead_ms.unsigned_abs() / 1_000;
        format!("this machine's clock is {seconds}s {relation} that of node {}", peer.short())
    } else {
        "this machine's clock has not been set".into()
    };
    let advice = "synchronize the clock that is wrong, for example with `timedatectl set-ntp true`";
    Some(Finding::warning(CLOCK, message, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_says_how_the_clock_is_wrong() {
        let peer = NodeId::try_from(&[1; 32][..]).unwrap();
        let message = |is_set, lead_ms| finding(is_set, Some((peer, lead_ms))).unwrap().message;
        let peer = peer.short();
        assert_eq!(message(true, 90_500), format!("this machine's clock is 90s behind that of node {peer}"));
        assert_eq!(
            message(true, -45_000),
            format!("this machine's clock is 45s ahead of that of node {peer}")
        );
        assert_eq!(message(false, i64::MAX), "this machine's clock has not been set");
        assert!(finding(false, None).is_some());
        assert!(finding(true, None).is_none());
    }
}
