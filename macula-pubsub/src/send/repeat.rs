//! The short path for a message that differs from its topic's previous one only in its content.
//!
//! A [`Plan`] records the generation at which the general path has found the topic to be allowed, looked up and free of
//! filters, groups and trees. While that generation lasts, one comparison replaces all of those checks.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use macula_dht::Directory;
use macula_proto::Realm;
use macula_proto::limits::PAYLOAD_BYTES_MAX;
use macula_transport::Transport;

use super::batch::Batch;
use super::plan::Plan;
use super::progress::Progress;
use crate::interest::route::{Order, Route};
use crate::pubsub::Inner;
use crate::{Payload, PubSub, PublishError, PublishOptions, Sending};

impl<T: Transport, D: Directory> PubSub<T, D> {
    /// Starts publishing a message without headers, if it can reuse the work for the topic's previous message. Otherwise,
    /// returns `None` without sending anything, and the caller has to use [`begin_to`](Self::begin_to).
    pub fn begin_repeated(
        &self,
        realm: &Realm,
        topic: &str,
        bytes: &Bytes,
        content_type: &str,
    ) -> Option<Sending<'_>> {
        let route = self.inner.recent.find(realm, topic)?;
        self.repeat_on(&route, bytes, content_type, PublishOptions::default())
    }

    /// Like [`begin_repeated`](Self::begin_repeated), but continues on the general path with the route that it has found.
    ///
    /// # Errors
    /// As for [`begin_to`](Self::begin_to).
    pub fn begin_bytes<E: From<PublishError> + From<macula_proto::NameError>>(
        &self,
        realm: &Realm,
        topic: &str,
        bytes: &Bytes,
        content_type: &str,
    ) -> Result<Sending<'_>, E> {
        let options = PublishOptions::default();
        let payload = || match content_type {
            "" => Payload::new(bytes.clone()),
            _ => Payload::new(bytes.clone()).content_type(content_type),
        };
        let Some(route) = self.inner.recent.find(realm, topic) else {
            return Ok(self.begin_uncached(realm, &topic.parse()?, payload(), options)?);
        };
        if let Some(sending) = self.repeat_on(&route, bytes, content_type, options) {
            return Ok(sending);
        }
        let payload = payload();
        self.inner.core.may_publish_on(&route, &payload)?;
        Ok(self.begin_on(&route, payload, options)?)
    }

    #[inline]
    pub(super) fn repeat_on(
        &self,
        route: &Route,
        bytes: &Bytes,
        content_type: &str,
        options: PublishOptions,
    ) -> Option<Sending<'_>> {
        let inner = &*self.inner;
        let mut order = route.order()?;
        let Order { last_sequence, last_sent_to_all, plan } = &mut *order;
        let plan = plan.as_deref_mut().filter(|plan| plan.is_repeatable(content_type, options.wait))?;
        let is_valid = plan.checked_at == Some(inner.core.routes.generation(route, &*inner.core.gate))
            && plan.local.is_current(&inner.core.local)
            && bytes.len() <= inner.core.payload_bytes_max.load(Relaxed).min(PAYLOAD_BYTES_MAX)
            && !route.has_waiters()
            && !inner.core.local.is_closed()
            && self.context.is_empty();
        if !is_valid {
            return None;
        }
        plan.content.sequence = *last_sequence + 1;
        let Plan { content, remote, aliases, .. } = plan;
        let batch = Batch { content, wait: options.wait, payload: bytes, is_multiple: false };
        let mut progress = Progress::of(1);
        inner.send_batch(&batch, remote, aliases, options, &mut progress).ok()?;
        *last_sequence += 1;
        *last_sent_to_all = *last_sequence;
        inner.count_published(route, bytes.len());
        Some(inner.paced(progress, options, bytes.len(), &remote.links))
    }
}

impl<T: Transport, D: Directory> Inner<T, D> {
    /// Opens the short path for `plan`, if its topic qualifies.
    pub(super) fn allow_repeats(&self, route: &Route, plan: &mut Plan) {
        // The plan's generation was read before these checks, so a concurrent change invalidates their result.
        let generation = Some(plan.remote.generation);
        if plan.checked_at != generation
            && plan.remote.is_plain()
            && !plan.has_long_topic
            && self.core.gate.is_counting()
            && route.is_complete()
            && self.core.may_publish_on(route, &plan.content.payload).is_ok()
        {
            plan.checked_at = generation;
        }
    }
}
