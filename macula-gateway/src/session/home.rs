//! How this gateway becomes the home of a session: its client comes, or its home is gone.

use std::sync::Arc;
use std::time::Duration;

use macula::NodeId;
use tokio::time::{Instant, timeout};

use super::sessions::Sessions;
use super::state::Session;
use super::{AttachError, SessionName};
use crate::session::copies::{Note, Of, Part, Snapshot};

/// How long a client waits for the subscriptions that its session has and this gateway had not. Until they stand, other gateways get its
/// messages.
const SUBSCRIBED_WITHIN: Duration = Duration::from_secs(3);

/// By then a client that waits for its session has it.
const ATTACHES_WITHIN: Duration = Duration::from_secs(10);

/// By then a session has copies at the gateways that are to have them.
const MOVED_WITHIN: Duration = Duration::from_secs(30);

impl Sessions {
    /// A client has come: finds out what other gateways have of its session, unless this one is its home.
    ///
    /// # Errors
    /// [`AttachError::Unsure`]: going on without them would lose what they have.
    pub(super) async fn bring(&self, name: &SessionName) -> Result<(), AttachError> {
        if self.known(name).is_some_and(|session| session.state.lock().copy.is_settled()) {
            return Ok(());
        }
        // It goes on if the client gives up: half a session would be taken for a whole one.
        let bringing = tokio::spawn(self.clone().bring_now(name.clone()));
        bringing.await.unwrap_or(Err(AttachError::Unsure))
    }

    async fn bring_now(self, name: SessionName) -> Result<(), AttachError> {
        let known = self.known(&name);
        let is_whole = known.as_ref().is_some_and(|session| session.state.lock().copy.is_whole_copy());
        let found = self.copies().find(&name, known.is_some(), is_whole).await.ok_or(AttachError::Unsure)?;
        if found.is_empty() && self.known(&name).is_none() {
            return Ok(());
        }
        let session = self.known_or_new(&name);
        let changes = {
            let mut state = session.state.lock();
            if state.copy.is_settled() {
                // Another connection of the client was faster.
                return Ok(());
            }
            let changes = state.settle(found);
            state.changed();
            // The client may have given up meanwhile.
            if let Some(will) = &mut state.will {
                will.delay = will.delay.max(ATTACHES_WITHIN);
            }
            state.since = Instant::now();
            self.wait_for_client(&session, &mut state, Duration::ZERO);
            changes
        };
        self.subscriptions_changed(&session, changes);
        let subscribing = tokio::spawn(self.subscribe_all(vec![session]));
        let _ = timeout(SUBSCRIBED_WITHIN, subscribing).await;
        Ok(())
    }

    /// Goes on with sessions whose home is gone, and ends copies that others have in place of this gateway. `part`: what it is for the
    /// sessions of a home.
    pub(crate) fn follow_homes(&self, part: impl Fn(&NodeId) -> Part) {
        let mut taken = Vec::<Arc<Session>>::new();
        let mut stuck = Vec::new();
        for session in self.all() {
            let mut state = session.state.lock();
            if let Some((_, stamp)) = state.copy.left.take_if(|(since, _)| since.elapsed() > MOVED_WITHIN) {
                // Those that have copies of its later home have a later stamp.
                self.copies().tell(|| Note::Ended { of: Of::from(&session.name), stamp });
            }
            let part = state.copy.home.as_ref().map_or(Part::Copy, &part);
            let unwanted_since = match part {
                Part::Heir => {
                    state.settle(Vec::new());
                    // When the client comes, the others are asked what this one has missed.
                    state.copy.is_partial = true;
                    state.since = Instant::now();
                    self.wait_for_client(&session, &mut state, Duration::ZERO);
                    state.changed();
                    taken.push(session.clone());
                    None
                }
                Part::Copy => {
                    if state.copy.is_whole_copy() && state.is_stuck() {
                        stuck.push(session.clone());
                    }
                    None
                }
                Part::None => state.copy.unwanted_since.or_else(|| Some(Instant::now())),
            };
            state.copy.unwanted_since = unwanted_since;
            if unwanted_since.is_some_and(|since| since.elapsed() > MOVED_WITHIN) {
                state.will = None;
                drop(state);
                self.end_now(&session);
            }
        }
        stuck.into_iter().for_each(|session| self.compare(session));
        if !taken.is_empty() {
            tracing::info!(sessions = taken.len(), "went on with sessions of clients whose gateway is gone");
            tokio::spawn(self.clone().subscribe_all(taken));
        }
    }

    /// What this gateway has of a session whose client has come to another one. From now on this is a copy.
    pub(crate) fn give_away(&self, to: NodeId, name: &SessionName) -> Option<Snapshot> {
        let session = self.known(name)?;
        let mut state = session.state.lock();
        if let Some(attachment) = state.attachment.take() {
            attachment.displace();
            state.queue.detach();
            self.connection_ended(&mut state, true);
        }
        let snapshot = Snapshot { record: state.record(), ..state.snapshot() };
        let groups = if state.copy.is_home() { state.follow_to(to) } else { Vec::new() };
        drop(state);
        drop(groups);
        Some(snapshot)
    }
}
