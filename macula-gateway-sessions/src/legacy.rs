//! Converts the sessions and messages of releases whose messages had no [`SeriesLink`].
//!
//! Those gateways record a range of completed positions per publisher, and assume that the session was owed nothing between
//! two arrivals. The two highest bits of a number are a *lane*. Lanes 1 and 2 repeat the positions of adopted backlogs, and
//! lane 3 marks the ranges for which the assumption is in doubt.

use std::collections::{BTreeMap, HashMap};

use macula::Name;
use macula::pubsub::durable::{SeriesLink, Span};
use macula_gateway_clients::message::{Position, Routed};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::protocol::{Completed, Holdings, SessionBacklog, Shortfall, uncovered};

/// The first release whose gateways keep and use registries.
pub(crate) const REGISTRIES_SINCE: (u32, u32) = (0, 3);

/// The first release whose gateways understand series.
pub(crate) const SERIES_SINCE: (u32, u32) = (0, 3);

const LANE_SHIFT: u32 = 62;
const DOUBTFUL_LANE: u64 = 3;

/// Number of topics at which [`TopicSeries`] starts over.
const TOPICS_MAX: usize = 57_000;

/// Derives the series of a topic from the order in which an older publisher's messages arrive.
#[derive(Debug, Default)]
pub(crate) struct TopicSeries(HashMap<(u64, u32), u64>);

/// The messages for which an older replica had no room.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct LegacyShortfall {
    dropped: BTreeMap<u64, IgnoredAny>,
    unlisted: u64,
    uncopied: u64,
}

impl TopicSeries {
    /// Adds the series to the position of the publisher's next message for this gateway, if it has none.
    pub(crate) fn complete(&mut self, position: &mut Position, topic: &Name) {
        if position.series.is_empty() {
            if self.0.len() >= TOPICS_MAX {
                self.0.clear();
            }
            let id = SeriesLink::id_of(topic.as_str());
            let previous = self.0.insert((position.source, id), position.number);
            let distance =
                previous.and_then(|previous| position.number.checked_sub(previous)?.try_into().ok());
            position.series = [SeriesLink { id, distance: distance.unwrap_or(0) }].into();
        }
    }
}

impl From<LegacyShortfall> for Shortfall {
    fn from(LegacyShortfall { dropped, unlisted, uncopied }: LegacyShortfall) -> Self {
        Self::of(unlisted.saturating_add(uncopied).saturating_add(dropped.len() as u64))
    }
}

/// Derives a position from the key of a message that an older gateway has spilled or sent without one.
pub(crate) fn identified(mut message: Routed) -> Routed {
    // A source for each message would displace the publishers' sources.
    let (source, number) = (message.key() >> 56, message.key() & (u64::MAX >> 8));
    message.position.get_or_insert(Position { source, number, series: Box::default(), is_assigned: true });
    message
}

/// Returns the same positions in lane 0.
pub(crate) const fn without_lane(Span { source, first, last }: Span) -> Span {
    let mask = (1 << LANE_SHIFT) - 1;
    Span { source: source ^ (last >> LANE_SHIFT), first: first & mask, last: last & mask }
}

/// Returns the range by which an older gateway recognizes a completed message. If the session's `only_series` is given, it
/// includes the preceding positions that belong to other series.
pub(crate) fn range_of(position: &Position, only_series: Option<u32>) -> Span {
    let series = position.series.iter().find(|series| Some(series.id) == only_series);
    series.map_or(position.span(), |series| series.span(position.source, position.number))
}

/// Returns the parts of an older gateway's `ranges` that are not in doubt, and include no message of its `queue`.
pub(crate) fn certain_spans<'a>(ranges: &Completed, queue: impl Iterator<Item = &'a Routed>) -> Completed {
    let doubts = ranges.iter().filter(|range| range.last >> LANE_SHIFT == DOUBTFUL_LANE).map(without_lane);
    let queued = queue.filter_map(|message| Some(message.position.as_ref()?.span()));
    let mut holes = Holdings::default();
    holes.extend(doubts.chain(queued));
    let mut spans = Completed::default();
    for range in ranges.iter().filter(|range| range.last >> LANE_SHIFT == 0) {
        spans.extend(uncovered(range, holes.of(range.source)));
    }
    spans
}

/// Returns the part of the `range` in an older owner's note that a replica can take as completed. The range may reach
/// back before the session's first message, and beyond the `oldest` one that the client has yet to complete.
pub(crate) fn completed_span(range: Span, completed: &Completed, oldest: Option<&Routed>) -> Span {
    let span = without_lane(range);
    let pending = oldest.and_then(Routed::outbox_position);
    let is_in_order =
        span == range && pending.is_none_or(|it| it.source != span.source || it.number > span.last);
    let lowest = completed.of(span.source).first().filter(|_| is_in_order).map_or(span.last, |it| it.first);
    Span { first: span.first.max(lowest).min(span.last), ..span }
}

/// Estimates what a replica with `messages` lacks of an older owner's `queue` and spill, as a span of that length.
pub(crate) fn estimate_missing<'a>(
    queue: impl ExactSizeIterator<Item = &'a Routed>,
    spilled: u64,
    messages: u64,
    backlog: &SessionBacklog,
) -> Vec<Span> {
    let total = spilled.saturating_add(queue.len() as u64);
    let queued = queue.filter(|message| backlog.lacks(message)).count() as u64;
    let last = if spilled > 0 { queued.max(total.saturating_sub(messages)) } else { queued };
    Vec::from_iter((last > 0).then_some(Span { source: 0, first: 1, last }))
}

#[cfg(test)]
#[path = "legacy_test.rs"]
mod tests;
