//! Selects sites by tag, name, state and health.

use macula_console::api::Site;

use crate::cli::SiteFilter;
use crate::client::Client;
use crate::error::{CliError, Kind};

pub(super) async fn all(client: &Client, is_cached: bool) -> Result<Vec<Site>, CliError> {
    client.get(&format!("/v1/sites?cached={is_cached}")).await
}

pub(super) fn has_problem(site: &Site) -> bool {
    site.settings_problem.is_some()
        || !site.clones.is_empty()
        || !site.failed_checks.is_empty()
        || !site.failing_plugins.is_empty()
        || site.error.is_some()
}

impl SiteFilter {
    pub(super) fn matches(&self, site: &Site) -> bool {
        self.tags.iter().all(|(name, value)| has_tag(site, name, value))
            && (self.names.is_empty() || self.names.iter().any(|name| has_name(site, name)))
            && (self.states.is_empty() || self.states.contains(&site.state))
            && (!self.problems || site.state != "alive" || has_problem(site))
    }

    /// Returns the matching sites other than this node and revoked ones. Fails if there are none, or a name is unknown.
    pub(super) fn targets<'a>(&self, sites: &'a [Site]) -> Result<Vec<&'a Site>, CliError> {
        let mut targets: Vec<&Site> =
            sites.iter().filter(|site| !site.is_self && site.state != "revoked").collect();
        if let Some(name) = self.names.iter().find(|name| !targets.iter().any(|site| has_name(site, name))) {
            return Err(CliError::new(Kind::NotFound, format!("no other site has the name `{name}`")));
        }
        targets.retain(|site| self.matches(site));
        if targets.is_empty() {
            return Err(CliError::new(Kind::NotFound, "no other site matches"));
        }
        Ok(targets)
    }
}

/// Ignores spaces and line ends around the wanted tag, which a list from a file may have.
fn has_tag(site: &Site, name: &str, wanted: &str) -> bool {
    site.tags.get(name.trim()).is_some_and(|value| value == wanted || value == wanted.trim())
}

fn has_name(site: &Site, wanted: &str) -> bool {
    let label = site.label().unwrap_or_default();
    let wanted = wanted.trim();
    match wanted.strip_suffix('*') {
        // A site must not get into a group of certified ones by choosing a similar name.
        Some(prefix) => label.starts_with(prefix),
        None => label == wanted || site.name.as_deref() == Some(wanted),
    }
}
