use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use super::*;

#[test]
fn prometheus_format_suffixes_counter_metadata() {
    let mut registry = Registry::with_prefix("macula");
    let histogram = Histogram::new([0.5]);
    histogram.observe(0.25);
    registry.register("calls", "Calls # made", Counter::<u64>::default());
    registry.register("members", "Members", Gauge::<i64>::default());
    registry.register_with_unit("call", "Duration", Unit::Seconds, histogram);
    let mut open = String::new();
    encode(&mut open, &registry).unwrap();
    let expected = "\
# HELP macula_calls_total Calls # made.
# TYPE macula_calls_total counter
macula_calls_total 0
# HELP macula_members Members.
# TYPE macula_members gauge
macula_members 0
# HELP macula_call_seconds Duration.
# TYPE macula_call_seconds histogram
macula_call_seconds_sum 0.25
macula_call_seconds_count 1
macula_call_seconds_bucket{le=\"0.5\"} 1
macula_call_seconds_bucket{le=\"+Inf\"} 1
";
    assert_eq!(to_prometheus(&open), expected);
}
