//! The plugins' metrics, collected at each scrape.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula::plugin::PluginState;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::monitor::Monitor;

type Labels = Vec<(&'static str, String)>;

pub(crate) fn register(registry: &mut Registry, monitors: &BTreeMap<String, Arc<Monitor>>) {
    if monitors.is_empty() {
        return;
    }
    let registry = registry.sub_registry_with_prefix("plugin");
    let mut counter = |name: &str, help: &str, value: fn(&Monitor) -> &Counter| {
        let family = Family::<Labels, Counter>::default();
        for monitor in monitors.values() {
            family.get_or_create(&labels(monitor)).inc_by(value(monitor).get());
        }
        registry.register(name, help, family);
    };
    counter("inputs", "Messages, calls, ticks and validations that were passed to a plugin", |it| &it.inputs);
    counter("outputs", "Messages that a plugin has published", |it| &it.outputs);
    counter("dropped", "Messages that were dropped before they reached a plugin", |it| &it.dropped);
    counter("rejected", "Clients' messages that a plugin has rejected", |it| &it.rejected);
    counter("fuel", "Fuel that a plugin's successful handlers have used", |it| &it.fuel);

    let errors = Family::<Labels, Counter>::default();
    let up = Family::<Labels, Gauge>::default();
    let version = Family::<Labels, Gauge>::default();
    for monitor in monitors.values() {
        for (kind, count) in monitor.errors_by_kind() {
            errors.get_or_create(&[labels(monitor), vec![("kind", kind.to_owned())]].concat()).inc_by(count);
        }
        let status = monitor.status("");
        up.get_or_create(&labels(monitor))
            .set(matches!(status.state, PluginState::Running | PluginState::Standby).into());
        version.get_or_create(&labels(monitor)).set(status.version.unwrap_or(0).into());
    }
    registry.register("errors", "Inputs and outputs of a plugin that have failed, by kind", errors);
    registry.register("up", "Whether a plugin is running or on standby: 1 or 0", up);
    registry.register("version", "The version of a plugin that is running, or 0", version);
}

fn labels(monitor: &Monitor) -> Labels {
    vec![("plugin", monitor.name.clone())]
}
