//! Fuzzing entry points for the decoders of replicated and stored sessions.

use bytes::Bytes;

use super::note::Request;
use super::{Note, Snapshot};
use crate::fuzzing::Decoders;
use crate::store::{SavedSession, SavedWill};

impl Decoders {
    /// Checks that re-encoding a request between gateways is stable.
    pub fn session_request(input: &[u8]) -> bool {
        let Ok(request) = Request::read(input) else { return false };
        let once = request.to_bytes();
        assert_eq!(Request::read(&once).ok().map(|again| again.to_bytes()), Some(once));
        if let Request::Notes(notes) = request {
            for note in notes {
                if let Note::Session(record) = note {
                    restore(&record);
                } else if let Note::Subscription { subscription, .. } = note {
                    let _ = subscription.read();
                }
            }
        }
        true
    }

    /// Checks that re-encoding a snapshot is stable. Its parts use the on-disk formats.
    pub fn session_snapshot(input: &[u8]) -> bool {
        let Some(snapshot) = Snapshot::read(Bytes::copy_from_slice(input)) else { return false };
        restore(&snapshot.record);
        let once = snapshot.into_bytes();
        assert_eq!(Snapshot::read(once.clone()).map(Snapshot::into_bytes), Some(once));
        true
    }
}

fn restore(record: &SavedSession) {
    let _ = (record.name(), record.subscriptions().count());
    if let Some(once) = record.will.as_ref().and_then(SavedWill::read).as_ref().map(SavedWill::of) {
        assert_eq!(once.read().as_ref().map(SavedWill::of), Some(once));
    }
}
