//! Remembers the MQTT clients that are locked out or whose messages are denied, which many devices cannot report.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Quoted;

/// Time after the last denial for which a warning lasts. Many devices try only every few minutes.
const WARNING_LIFETIME: Duration = Duration::from_mins(20);

/// Number of refusals in a row at which a client is locked out, and has not just mistyped its password.
const REFUSALS_MIN: u32 = 3;

/// Time after which fewer refusals count too, unless the client has signed in since. Some devices never try again.
const CORRECTION_TIME: Duration = Duration::from_mins(1);

/// Maximum number of clients that are remembered. The least recent one makes room.
const CLIENTS_MAX: usize = 64;

#[derive(Default)]
pub struct Denials {
    refused: Mutex<Vec<RefusedClient>>,
    last_message: Mutex<Option<DeniedMessage>>,
}

struct RefusedClient {
    from: IpAddr,
    user: String,
    refusals: u32,
    first_at: Instant,
    at: Instant,
}

impl RefusedClient {
    fn is_locked_out(&self) -> bool {
        (self.refusals >= REFUSALS_MIN || self.first_at.elapsed() >= CORRECTION_TIME)
            && self.at.elapsed() < WARNING_LIFETIME
    }
}

struct DeniedMessage {
    topic: String,
    policy_generation: u64,
    at: Instant,
}

impl Denials {
    /// Records whether the credentials of a client were accepted.
    pub fn note_sign_in(&self, from: IpAddr, user: &str, is_accepted: bool) {
        let mut refused = self.refused.lock();
        if is_accepted && refused.is_empty() {
            return;
        }
        let user = Quoted(user).to_string();
        refused.retain(|client| client.at.elapsed() < WARNING_LIFETIME);
        let known = refused.iter().position(|client| client.from == from && client.user == user);
        let first_at = known.map_or_else(Instant::now, |at| refused[at].first_at);
        let refusals = known.map_or(1, |at| refused.remove(at).refusals.saturating_add(1));
        if !is_accepted {
            refused.truncate(CLIENTS_MAX - 1);
            refused.insert(0, RefusedClient { from, user, refusals, first_at, at: Instant::now() });
        }
    }

    /// Records that the policy has denied a message.
    pub fn note_message(&self, topic: String, policy_generation: u64) {
        *self.last_message.lock() = Some(DeniedMessage { topic, policy_generation, at: Instant::now() });
    }

    /// Returns each current problem with its fix.
    pub fn warnings(&self, policy_generation: u64) -> Vec<(String, String)> {
        let mut warnings = Vec::new();
        let refused = self.refused.lock();
        let mut locked_out = refused.iter().filter(|it| it.is_locked_out());
        if let Some(RefusedClient { from, user, .. }) = locked_out.next() {
            let others = Some(locked_out.count()).filter(|count| *count > 0);
            let others = others.map(|count| format!(", and so are {count} more")).unwrap_or_default();
            let message = format!("the device at {from} is locked out as user {user}{others}");
            warnings.push((
                message,
                "correct its password or the user; `macula_ctl events` has the reason".into(),
            ));
        }
        if let Some(denied) = &*self.last_message.lock()
            && denied.policy_generation == policy_generation
            && denied.at.elapsed() < WARNING_LIFETIME
        {
            let message =
                format!("the policy denies messages of MQTT clients, last on {}", Quoted(&denied.topic));
            warnings.push((
                message,
                "both the user and this node need the right: see `macula_ctl authz explain`".into(),
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_single_refusal_warns_unless_it_is_corrected() {
        let denials = Denials::default();
        for (host, is_accepted) in [(1, false), (2, false), (2, true)] {
            denials.note_sign_in([10, 0, 0, host].into(), "plug", is_accepted);
        }
        assert!(denials.warnings(0).is_empty());
        tokio::time::sleep(CORRECTION_TIME).await;
        let (message, _) = denials.warnings(0).remove(0);
        assert!(message.contains("10.0.0.1") && !message.contains("more"), "{message}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_warning_ends_with_its_cause_or_after_a_while() {
        let denials = Denials::default();
        let sign_in = |host: u8, is_accepted| {
            denials.note_sign_in([10, 0, 0, host].into(), "plug", is_accepted);
            denials.warnings(0).len()
        };
        assert_eq!([sign_in(1, false), sign_in(1, false), sign_in(1, false)], [0, 0, 1]);
        assert_eq!([sign_in(2, true), sign_in(1, true)], [1, 0]);
        denials.note_message("meter/hall".into(), 0);
        assert!(denials.warnings(0)[0].0.contains("meter/hall") && denials.warnings(1).is_empty());
        tokio::time::sleep(WARNING_LIFETIME).await;
        assert!(denials.warnings(0).is_empty());
    }
}
