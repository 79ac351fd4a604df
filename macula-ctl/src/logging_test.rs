use super::*;

/// Returns the filter's directives, sorted.
fn directives(level: &str) -> Vec<String> {
    let mut directives: Vec<_> =
        filter(level).unwrap().to_string().split(',').map(ToOwned::to_owned).collect();
    directives.sort();
    directives
}

#[test]
fn old_targets_select_the_crates_that_replace_them() {
    assert_eq!(directives("macula_consensus::store=debug"), ["macula_consensus_store=debug"]);
    assert_eq!(directives("macula_platform::state::store=debug"), ["macula_state::store=debug"]);
    assert_eq!(
        directives("macula_platform=debug"),
        ["macula_consensus=debug", "macula_state=debug", "macula_storage=debug"]
    );
    assert_eq!(directives("macula_gateway=debug"), ["macula_gateway=debug", "macula_links=debug"]);
    for old in ["macula_gateway::store=debug", "macula_gateway_core::store=debug"] {
        assert!(directives(old).contains(&"macula_gateway_sessions::store=debug".into()));
    }
}

#[test]
fn libraries_are_quiet_unless_they_are_asked_for() {
    assert_eq!(directives("info"), ["info", "openraft=off", "quinn_udp=error"]);
    assert_eq!(
        directives("debug,macula_dht=trace"),
        ["debug", "macula_dht=trace", "openraft=off", "quinn_udp=error"]
    );
    assert_eq!(directives("info,openraft=debug"), ["info", "openraft=debug", "quinn_udp=error"]);
    assert_eq!(directives("openraft=warn,info"), ["info", "openraft=warn", "quinn_udp=error"]);
    assert_eq!(directives("off"), ["off"], "`off` gets no extra directives");
    assert!(filter("info,macula=loud").is_err());
}

#[test]
#[cfg(feature = "otel")]
fn no_level_turns_traces_off() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// A layer that counts new spans.
    struct Spans(std::sync::Arc<AtomicUsize>);

    impl<S: tracing::Subscriber> Layer<S> for Spans {
        fn on_new_span(
            &self,
            _: &tracing::span::Attributes<'_>,
            _: &tracing::span::Id,
            _: tracing_subscriber::layer::Context<'_, S>,
        ) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    for level in ["off", "info", "macula_dht=trace"] {
        let count = std::sync::Arc::new(AtomicUsize::new(0));
        let subscriber =
            tracing_subscriber::registry().with(with_traces(level).unwrap()).with(Spans(count.clone()));
        tracing::subscriber::with_default(subscriber, || {
            drop(tracing::error_span!(target: macula::telemetry::TARGET, "publish"));
            drop(tracing::debug_span!("of a library"));
        });
        assert_eq!(count.load(Ordering::Relaxed), 1, "{level}");
    }
}
