//! Lines that set a key in this release, and are comments to the earlier ones, which would refuse the key.

use std::borrow::Cow;

/// The beginning of a line that only release 0.5.0 and later ones read.
const MARKER: &str = "#!0.5.0 ";

/// The keys that release 0.4.0 lacks.
const NEW_KEYS: [&str; 4] = [
    "fleet.keep_listeners",
    "fleet.sites_may_refuse",
    "gateway.ignore_unknown_users",
    "supervision.partial_start",
];

/// Returns the line of a configuration file that sets `key` to a TOML `value`, and with which release 0.4.0 still starts.
pub fn portable_line(key: &str, value: &str) -> String {
    format!("{}{key} = {value}\n", if NEW_KEYS.contains(&key) { MARKER } else { "" })
}

/// Removes the markers, so that their lines take effect.
pub(super) fn unmarked(text: &str) -> Cow<'_, str> {
    if !text.contains(MARKER) {
        return text.into();
    }
    let lines = text.split_inclusive('\n');
    lines.map(|line| line.trim_start_matches([' ', '\t']).strip_prefix(MARKER).unwrap_or(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawConfig;

    #[test]
    fn a_new_key_takes_effect_although_it_is_a_comment_in_toml() {
        let text = portable_line("routing.k", "8") + &portable_line("supervision.partial_start", "true");
        assert_eq!(toml::de::DeTable::parse(&text).unwrap().get_ref().len(), 1);
        let config = RawConfig::new().text("f", &(text + "#!9.0.0 later.key = 1\n")).build().unwrap();
        assert!(config.supervision.partial_start);
        assert_eq!(config.entry("supervision.partial_start").unwrap().origin.to_string(), "f:2");
    }
}
