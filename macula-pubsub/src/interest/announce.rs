//! Lists subscriptions in the directory of the mesh, and in that of the node's [scope](crate::Scope).

use std::sync::Arc;

use macula_dht::{Announced, Announcer, Directory, DirectoryError};
use macula_proto::erase::boxed;
use macula_transport::Transport;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::table::Interests;
use crate::Scope;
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

    /// Announces the records of a new subscription within `scope`, and waits for the others only while the uplink is
    /// prompt. They are retried until the directory has them.
    pub(crate) async fn announce_scope_first(
        self: &Arc<Self>,
        scope: &Scope,
        subscriber: Arc<Subscriber>,
    ) -> Result<Announced, DirectoryError> {
        let announced = self.announce_interests(&subscriber, Some(Reach::Scope)).await?;
        let (done, result) = oneshot::channel();
        let inner = self.clone();
        tokio::spawn(boxed(async move {
            let announcing = inner.announce_interests(&subscriber, Some(Reach::Mesh));
            if let Some(Err(error)) = inner.uplink.stop.run_until_cancelled(announcing).await {
                let records = subscriber.records.get().into_iter().flatten();
                inner.core.announcer.sync_later(records.filter(|it| it.0 == Reach::Mesh).map(|it| it.1));
                let _ = done.send(error);
            }
        }));
        if scope.has_prompt_uplink(&self.core.transport)
            && let Ok(Ok(error @ DirectoryError::Refused(_))) = timeout(Scope::UPLINK_WAIT_MAX, result).await
        {
            return Err(error);
        }
        Ok(announced)
    }

    /// Announces the records of a new subscription, or `only` those for one directory. Returns the result for the last one.
    pub(crate) async fn announce_interests(
        self: &Arc<Self>,
        subscriber: &Subscriber,
        only: Option<Reach>,
    ) -> Result<Announced, DirectoryError> {
        let pattern = &subscriber.want.pattern;
        let is_scoped =
            self.core.scope().is_some_and(|scope| scope.contains(&subscriber.realm, pattern.as_str()));
        // A tree can stand in for this record.
        let main = (!is_scoped).then(|| (Reach::Mesh, announced_at(&subscriber.realm, pattern)));
        let mut announced = Announced::default();
        for &(reach, key) in subscriber.records.get().into_iter().flatten() {
            if only.is_some_and(|only| only != reach) {
                continue;
            }
            announced = match main == Some((reach, key)) {
                true => self.trees.announce_subscription(subscriber, &key).await?,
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
        let Some(scope) = self.core.scope().filter(|scope| scope.realm() == realm) else {
            return vec![(Reach::Mesh, want.clone())];
        };
        if !scope.overlaps(realm, &want.pattern) {
            return vec![(Reach::Scope, want.clone()), (Reach::Mesh, want.clone())];
        }
        let inbound = scope.inbound_parts(realm, &want.pattern).into_iter();
        let inbound = inbound.map(|pattern| (Reach::Mesh, Want { pattern, ..want.clone() }));
        [(Reach::Scope, want.clone())].into_iter().chain(inbound).collect()
    }

    fn announcer_for(&self, reach: Reach) -> &Announcer<D, Sealed<Interests>> {
        self.scope_announcer.get().filter(|_| reach == Reach::Scope).unwrap_or(&self.core.announcer)
    }
}
