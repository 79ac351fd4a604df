//! Derives the topics of the renamed sites from their certificates.

use macula_proto::Name;
use macula_proto::spelling::{canonical, push_level};
use macula_stream::RenamedSite;
use macula_trust::gossip::TrustStore;
use macula_trust::policy::site_names;

use crate::config::Config;

/// Returns the start of a site's topics.
pub(crate) fn prefix_of(config: &Config, site: &str) -> Option<Name> {
    let mut prefix = format!("{}.", canonical(&config.scope.prefix));
    push_level(site, &mut prefix);
    prefix.parse().ok()
}

/// Returns the sites that have had more than one name.
pub(crate) fn renamed_sites(config: &Config, store: &TrustStore) -> Vec<RenamedSite> {
    let mut sites: Vec<RenamedSite> = Vec::new();
    for (id, claims) in store.renamed() {
        let mut site = RenamedSite::default();
        for prefix in site_names(&claims.roles).filter_map(|name| prefix_of(config, name)) {
            if !site.prefixes.contains(&prefix) {
                site.prefixes.push(prefix);
            }
        }
        site.nodes.push(id);
        // The certificates of a site's nodes arrive one by one, and all have its first name.
        match sites.iter_mut().find(|other| other.prefixes.iter().any(|it| site.prefixes.contains(it))) {
            Some(other) => {
                other.nodes.push(id);
                if site.prefixes.len() > other.prefixes.len() {
                    other.prefixes = site.prefixes;
                }
            }
            None if site.prefixes.len() > 1 => sites.push(site),
            None => {}
        }
    }
    sites
}
