//! Gauges for the list of sites.

use macula_proto::Reachability;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::SiteState;
use crate::Node;

const STATES: [SiteState; 5] =
    [SiteState::Alive, SiteState::Suspect, SiteState::Missing, SiteState::Left, SiteState::Revoked];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SiteLabels {
    site: String,
    id: String,
    state: &'static str,
}

impl Node {
    pub(crate) fn register_sites(&self, registry: &mut Registry) {
        let sites = self.operator().site_states();
        let counts = Family::<StateLabel, Gauge>::default();
        for state in STATES {
            let count = sites.iter().filter(|site| site.state == state && !site.is_server).count();
            counts.get_or_create(&StateLabel { state: state.as_str() }).set(count as i64);
        }
        registry.register("sites", "Sites that have not been retired, by state", counts);

        // A site that loses its uplink misses all others, and would raise an alert for each of them.
        let is_private = self.operator().network().info.reachability == Reachability::Private;
        let is_observer = self.inner.sites.has_key() || !is_private;
        let missing = Family::<SiteLabels, Gauge>::default();
        let roster = self.inner.sites.roster();
        for site in sites.into_iter().filter(|it| matches!(it.state, SiteState::Missing | SiteState::Left)) {
            if is_observer && roster.entries().get(&site.id).is_some_and(|entry| entry.is_enrolled) {
                let name = site.label().map_or_else(|| site.id.short(), String::from);
                let labels = SiteLabels { site: name, id: site.id.to_string(), state: site.state.as_str() };
                missing.get_or_create(&labels).set(1);
            }
        }
        registry.register("site_missing", "1 for each enrolled site that is missing or has left", missing);
    }
}
