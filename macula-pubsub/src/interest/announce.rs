//! Lists subscriptions in the directory of the mesh, and in that of the node's [scope](crate::Scope).

use std::sync::Arc;

use macula_dht::{Announced, Announcer, Directory, DirectoryError};
use macula_transport::Transport;

use super::table::Interests;
use crate::Subscription;
use crate::deliver::local::Subscriber;
use crate::interest::keys::{Reach, Want, announced_at};
use crate::pubsub::Inner;
use crate::sealed::Sealed;

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Adds a subscriber to this node's records. Returns `false`, and adds nothing, if its queue group does not fit.
    pub(crate) fn add_interests(&self, subscriber: &Subscriber) -> bool {
        let realm = &subscriber.realm;
        let wants = self.wants_of(subscriber);
        let mut records = Vec::new();
        for (added, (reach, want)) in wants.iter().enumerate() {
            let announcer = self.announcer_for(*reach);
            let Some(key) = announcer.with(|interests| interests.add(realm, want)) else {
                self.remove_wants(subscriber, &wants[..added]);
                return false;
            };
            let page = announcer.with(|interests| interests.page_of(realm, want));
            // The page goes first, so that a publisher finds it as soon as the record refers to it.
            records.extend(page.into_iter().chain([key]).map(|key| (*reach, key)));
        }
        subscriber.records.get_or_init(|| records.into());
        true
    }

    /// Announces the records of a new subscription, and returns the result for the last one.
    pub(crate) async fn announce_interests(
        self: &Arc<Self>,
        subscriber: &Subscriber,
        subscription: &Subscription,
    ) -> Result<Announced, DirectoryError> {
        let pattern = &subscriber.want.pattern;
        let is_scoped =
            self.core.scope().is_some_and(|scope| scope.contains(&subscriber.realm, pattern.as_str()));
        // A tree can stand in for this record.
        let main = (!is_scoped).then(|| (Reach::Mesh, announced_at(&subscriber.realm, pattern)));
        let mut announced = Announced::default();
        for &(reach, key) in subscriber.records.get().into_iter().flatten() {
            announced = match main == Some((reach, key)) {
                true => self.trees.announce_subscription(subscription, &key).await?,
                false => self.announcer_for(reach).sync(&key).await?,
            };
        }
        Ok(announced)
    }

    /// Removes a subscriber from this node's records, which are updated in the background.
    pub(crate) fn remove_interests(&self, subscriber: &Subscriber) {
        self.remove_wants(subscriber, &self.wants_of(subscriber));
    }

    /// Waits until the records of a removed subscriber are up to date.
    pub(crate) async fn sync_interests(&self, subscriber: &Subscriber) -> Result<(), DirectoryError> {
        for (reach, key) in subscriber.records.get().into_iter().flatten() {
            self.announcer_for(*reach).sync(key).await?;
        }
        Ok(())
    }

    fn remove_wants(&self, subscriber: &Subscriber, wants: &[(Reach, Want)]) {
        for (reach, want) in wants {
            let announcer = self.announcer_for(*reach);
            let page = announcer.with(|interests| interests.page_of(&subscriber.realm, want));
            let key = announcer.with(|interests| interests.remove(&subscriber.realm, want));
            announcer.sync_later(page.into_iter().chain([key]));
        }
    }

    fn wants_of(&self, subscriber: &Subscriber) -> Vec<(Reach, Want)> {
        let Subscriber { realm, want, .. } = subscriber;
        let Some(scope) = self.core.scope().filter(|scope| scope.overlaps(realm, &want.pattern)) else {
            return vec![(Reach::Mesh, want.clone())];
        };
        let inbound = scope.inbound_parts(realm, &want.pattern).into_iter();
        let inbound = inbound.map(|pattern| (Reach::Mesh, Want { pattern, ..want.clone() }));
        [(Reach::Scope, want.clone())].into_iter().chain(inbound).collect()
    }

    fn announcer_for(&self, reach: Reach) -> &Announcer<D, Sealed<Interests>> {
        self.scope_announcer.get().filter(|_| reach == Reach::Scope).unwrap_or(&self.core.announcer)
    }
}
