//! Health warnings about sessions.

use std::time::Duration;

use macula::diagnostics::fill_forecast;

use super::sessions::Sessions;
use super::state::SessionState;

/// Shortest expiry interval that is announced beforehand. An operator could not react to a shorter one.
const ANNOUNCED_EXPIRY_MIN: Duration = Duration::from_secs(24 * 60 * 60);

/// A check of one session, which returns the rest of a sentence about its backlog.
type Check = fn(&SessionState) -> Option<String>;

/// Each check with its fix.
const PROBLEMS: [(Check, &str); 3] = [
    (parked, "grant its user `subscribe` again before the client connects"),
    (filling, "connect the client, raise `gateway.queue_disk_bytes_max`, free disk space"),
    (expiring, "connect the client"),
];

impl Sessions {
    /// Returns a message and a fix if a client identifier keeps moving between this gateway and another.
    pub fn moves_warning(&self) -> Option<(String, String)> {
        let (name, series) = self.moves().worst()?;
        let message = format!(
            "{} keeps moving between this gateway and node {} ({} times), so two devices probably have \
             its identifier",
            name.label(),
            series.gateway.short(),
            series.moves
        );
        let fix = match self.node().operator().scope() {
            Some(_) => "give each device its own identifier, or each site its own `scope.name`",
            None => {
                "set `scope.enabled` to give each site its own identifiers and topics (docs/reference/scopes.md)"
            }
        };
        Some((message, fix.into()))
    }

    /// Returns a message and a fix for each kind of problem that the backlogs of this gateway's sessions have.
    pub fn backlog_warnings(&self) -> Vec<(String, String)> {
        let mut sessions = self.all();
        sessions.retain(|session| {
            let state = session.state.lock();
            state.is_persistent() && !state.ownership.is_copy() && state.backlog() > 0
        });
        let warning = |(problem, fix): (Check, &str)| {
            let mut found = sessions.iter().filter_map(|it| Some((&it.name, problem(&it.state.lock())?)));
            let (name, problem) = found.next()?;
            let mut message = format!("the backlog of `{}` {problem}", name.label());
            if let others @ 1.. = found.count() {
                message.push_str(&format!("; `macula_ctl clients` shows {others} more"));
            }
            let user = name.user.escape_debug();
            let id = name.id.escape_debug();
            Some((
                message,
                format!(
                    "{fix}, or remove it with `macula_ctl clients disconnect {user} --client {id} --forget`"
                ),
            ))
        };
        PROBLEMS.into_iter().filter_map(warning).collect()
    }
}

fn parked(state: &SessionState) -> Option<String> {
    state.permissions.is_parked().then(|| "is parked, because the policy forbids a subscription".into())
}

fn filling(state: &SessionState) -> Option<String> {
    let spilled = state.spill.bytes();
    // Count the queue in the same unit as the spill, if there is one.
    let queued = spilled.checked_div(state.spill.messages()).map(|each| each * state.queue.len() as u64);
    let used = queued.unwrap_or(state.queue.bytes() as u64) + spilled;
    // A message takes about twice its size in the file.
    let headroom = state.stored.writer.as_ref().map_or(u64::MAX, |writer| writer.headroom_bytes() / 2);
    let left = state.spill.bytes_max().saturating_sub(spilled).min(headroom);
    fill_forecast(used, used + left, state.presence.elapsed())
        .filter(|_| spilled > 0 || state.presence.is_offline())
}

fn expiring(state: &SessionState) -> Option<String> {
    let left = state.expires_after.saturating_sub(state.presence.elapsed());
    let is_near = state.presence.is_offline() && left < state.expires_after / 4;
    (is_near && state.expires_after >= ANNOUNCED_EXPIRY_MIN)
        .then(|| format!("expires with {} messages in {} h", state.backlog(), left.as_secs() / 3_600))
}
