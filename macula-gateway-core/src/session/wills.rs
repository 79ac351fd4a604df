//! The wills that are being published, and those that newer connections have superseded.

mod driver;

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::state::SessionState;
use crate::delivery::SessionName;
use crate::hash::hash;
use crate::publish::Will;

/// How long a connection supersedes inherited wills. Covers the time in which a gateway's failure is detected.
const SUPERSEDES_FOR: Duration = Duration::from_secs(120);

/// Maximum number of registrations in one generation of [`Registrations`].
const REGISTRATIONS_MAX: usize = 10_000;

/// The wills that are being published.
#[derive(Default)]
pub(super) struct Wills {
    tasks: TaskTracker,
    /// Cancelled when the session's latest will is published.
    latest: Mutex<HashMap<SessionName, CancellationToken>>,
    registrations: Mutex<Registrations>,
}

/// The latest connection that set each retained will, by [`key`]. The older generation is dropped to make room.
#[derive(Default)]
struct Registrations {
    newer: HashMap<u64, Registration>,
    older: HashMap<u64, Registration>,
}

struct Registration {
    /// The digest of the session's name.
    session: u64,
    at: Instant,
}

impl Wills {
    /// Records the retained will of a client that has connected to this gateway or another one.
    pub(super) fn register(&self, state: &SessionState) {
        let Some(will) = state.will.as_ref().filter(|will| will.message.retain) else { return };
        let registration = Registration { session: state.name.digest(), at: Instant::now() };
        let mut registrations = self.registrations.lock();
        if registrations.newer.len() >= REGISTRATIONS_MAX {
            registrations.older = std::mem::take(&mut registrations.newer);
        }
        registrations.newer.insert(key(will, &state.name), registration);
    }

    /// Returns whether the client of a failed gateway has returned under another client id.
    ///
    /// Programs such as zigbee2mqtt pick a random id at each start. Their previous will would overwrite the status
    /// that they have just retained, and nothing would correct it.
    fn is_superseded(&self, will: &Will, name: &SessionName) -> bool {
        if !will.is_inherited || !will.message.retain {
            return false;
        }
        let key = key(will, name);
        let registrations = self.registrations.lock();
        let latest = registrations.newer.get(&key).or_else(|| registrations.older.get(&key));
        latest.is_some_and(|latest| latest.session != name.digest() && latest.at.elapsed() < SUPERSEDES_FOR)
    }
}

/// Returns a hash of a will's user, topic and payload.
fn key(will: &Will, name: &SessionName) -> u64 {
    let message = &will.message;
    hash(&[name.user.as_bytes(), &[0], message.topic.as_str().as_bytes(), &[0], &message.payload.bytes[..]])
}
