//! Sets of spans, and their differences.

use macula::pubsub::durable::{Span, SpanSet};

/// The spans of completed messages. There is room for a series per subscription.
pub(crate) type Completed = SpanSet<u64, 16_384>;

/// The spans of the messages in a backlog, whose size limits their number.
pub(crate) type Holdings = SpanSet<u64, { usize::MAX }, { usize::MAX }>;

/// Shortens each span to begin at its first position that is not `covered`, and removes those that have none.
pub(crate) fn remove_covered(spans: &mut Vec<Span>, covered: &Holdings) {
    spans.retain_mut(|span| match covered.find(Span::at(span.source, span.first)) {
        Some(prefix) if prefix.last >= span.last => false,
        Some(prefix) => {
            span.first = prefix.last + 1;
            true
        }
        None => true,
    });
}

/// Returns the parts of `span` outside `covered`, which are sorted spans of the same source.
pub(crate) fn uncovered(mut span: Span, covered: &[Span]) -> Vec<Span> {
    let mut parts = Vec::new();
    for cover in &covered[covered.partition_point(|it| it.last < span.first)..] {
        if cover.first > span.last {
            break;
        }
        if cover.first > span.first {
            parts.push(Span { last: cover.first - 1, ..span });
        }
        if cover.last >= span.last {
            return parts;
        }
        span.first = cover.last + 1;
    }
    parts.push(span);
    parts
}
