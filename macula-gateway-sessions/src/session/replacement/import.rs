//! Continues a session of the board that this one replaces.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_proto::erase::boxed;

use crate::protocol::{Claim, Ownership};
use crate::session::Promise;
use crate::session::replication::Snapshot;
use crate::session::sessions::Sessions;
use crate::session::state::Session;
use crate::session::subscriptions::{Changes, Provenance};
use crate::store::SavedSession;

/// Creates the session in `content`, or adds its messages to the one that the client has begun here. Returns once they are on
/// disk. `age` is the time since the old board has encoded them.
pub(super) async fn import(sessions: &Sessions, content: Bytes, age: Duration) -> Result<(), String> {
    let snapshot = Snapshot::read_after(content, age).ok_or("the copy of a session is malformed")?;
    let name = snapshot.record.name();
    let known = sessions.known(&name);
    // A client that has connected with a clean start has discarded its earlier messages.
    let is_discarded = |session: &Arc<Session>| {
        let state = session.state.lock();
        state.has_started_clean || !state.is_persistent()
    };
    if known.as_ref().is_some_and(is_discarded) || sessions.clean_starts().of(&name).is_some() {
        return Ok(());
    }
    let session = known.clone().unwrap_or_else(|| sessions.host().known_or_new(&name));
    let changes = known.is_none().then(|| create(sessions, &session, &snapshot.record));
    let is_queued = sessions.queue_snapshot(&session, snapshot).await;
    // The subscriptions take effect last, so that newer messages follow the imported ones.
    if let Some(changes) = changes {
        sessions.lookups().claim_for_import(&session, &changes.other);
        sessions.host().subscriptions_changed(&session, changes);
        tokio::spawn(boxed(sessions.clone().subscribe_all(vec![session])));
    }
    if is_queued && sessions.host().is_stored().await {
        Ok(())
    } else {
        Err("the session could not be stored".into())
    }
}

/// Gives an empty session the options and subscriptions in `record`, and starts storing it.
fn create(sessions: &Sessions, session: &Arc<Session>, record: &SavedSession) -> Changes {
    let host = sessions.host();
    let mut changes = Changes::default();
    let mut state = session.state.lock();
    sessions.replication().observe_epoch(record.epoch());
    // Another gateway of the site may have taken the session over, and served its client since.
    let inherited_from = record.inherited_from.or(Some(record.stamp));
    let claim = Claim { inherited_from, is_original: false, ..record.claim() };
    state.ownership = Ownership::unconfirmed(claim, false);
    state.promise = Promise::Written;
    state.pending.is_importing = true;
    state.expires_after = host.allowed_expiry(Duration::from_secs(record.expires_after_secs));
    state.charge = Some(host.quotas().sessions.user(&session.name.user).charge(1));
    state.subscriptions.set_charge(Some(host.quotas().subscriptions.user(&session.name.user).charge(0)));
    state.queue.remember();
    if record.subscriptions().any(|subscription| subscription.qos == macula_mqtt::QoS::ExactlyOnce) {
        // The client may still hold packet identifiers from the old board.
        state.queue.avoid_numbers_after(record.sent_up_to.unwrap_or(0));
    }
    state.persist_with(host.writer(session.id));
    state.subscribe_as(record, Provenance::Earlier, &mut changes);
    sessions.own_without_client(session, &mut state);
    changes
}
