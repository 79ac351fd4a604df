//! Matches the rules of the right `connect` against `SITE.SERVICE`, where the site's name may contain dots.
//!
//! The site is one segment, so `*.ssh` and `{scope}.ssh` match `shop.berlin`. A rule may also spell out its parts, as
//! `shop.berlin.ssh` and `shop.*.ssh` do.

use macula_proto::spelling::push_level;

use super::cover::{Name, PLUS, Rule};
use super::template::Effect;

/// A dot within a segment, in canonical spelling.
const ESCAPED_DOT: &str = "-_2e";

/// A service of a site whose name contains dots.
pub(super) struct DottedService {
    /// The name with the site as one segment.
    whole: String,
    /// The name with a segment for each part of the site.
    split: String,
}

impl DottedService {
    /// Returns `None` for a pattern, and for a site without dots.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (site, service) = name.rsplit_once('.')?;
        let site = site.replace(ESCAPED_DOT, ".");
        if !site.contains('.') || name.contains(['*', '#']) || name.starts_with(PLUS) {
            return None;
        }
        let mut segment = String::new();
        push_level(&site, &mut segment);
        Some(Self { whole: format!("{segment}.{service}"), split: format!("{site}.{service}") })
    }

    pub(super) fn is_matched_by(&self, rule: &Rule, effect: Effect) -> bool {
        let matches = |rule: &Rule, name: &str| Name::of(name).is_some_and(|name| rule.matches(&name));
        matches(rule, &self.whole)
            || match rule.pattern.strip_suffix(".#").filter(|_| effect == Effect::Allow) {
                // `shop.#` grants the services of `shop`, and not those of `shop.berlin`.
                Some(site) => matches(&Rule::new(format!("{site}.*"), rule.line), &self.split),
                None => matches(rule, &self.split),
            }
    }
}
