//! Lets a capture collect its messages, so that they share one append, unless a query is waiting for them.

use macula_proto::Realm;
use tokio::time::{Instant, timeout_at};

use crate::context::DeliveryContext;
use crate::store::{Ledger, ReaderId};

/// A guard that keeps the captures from collecting.
struct Query<'a>(&'a DeliveryContext);

impl Drop for Query<'_> {
    fn drop(&mut self) {
        self.0.capture_queries.send_modify(|count| *count -= 1);
    }
}

/// Waits until `deadline`, or until a query needs the collected messages.
pub(crate) async fn collect_until(context: &DeliveryContext, deadline: Instant) {
    let mut queries = context.capture_queries.subscribe();
    let _ = timeout_at(deadline, queries.wait_for(|count| *count > 0)).await;
}

/// Waits until the running captures of a realm have acknowledged their present messages.
pub(crate) async fn flush_captures(context: &DeliveryContext, realm: &Realm) {
    let realm = realm.to_wire();
    let mut tails: Vec<(ReaderId, u64)> = Vec::new();
    for (id, reader) in context.store.ledger().readers() {
        let destination = &reader.destination;
        let is_running = destination.is_local() && destination.is_capture() && context.is_active(id, reader);
        if is_running && destination.realm == realm && reader.queued_messages() > 0 {
            tails.push((id, reader.tail.index));
        }
    }
    if tails.is_empty() {
        return;
    }
    context.capture_queries.send_modify(|count| *count += 1);
    let _query = Query(context);
    let has_passed = |ledger: &Ledger, (id, tail): &(ReaderId, u64)| {
        ledger.reader(*id).is_none_or(|reader| reader.progress.cursor.index >= *tail)
    };
    if context.store.sync().await.is_ok() {
        let _ = context
            .store
            .wait_for(|ledger| tails.iter().all(|it| has_passed(ledger, it)).then_some(()))
            .await;
    }
}
