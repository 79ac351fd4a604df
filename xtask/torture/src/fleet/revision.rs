//! The versions of the fleet file, and the values that each gives to a site.

use std::collections::BTreeSet;

/// The hash of `secret`, in a format that is quick to verify.
const HASH: &str = "$6$c2FsdHNhbHRzYWx0$\
    3aiBbchfIZo+1WYrkPzJjQxZ79F/NmwLQ+wF073kTd+6ANhaic8G/jWF/X4sqSFUKpLNdm1FZjBck6HQ8knM3A==";

/// The start of the protocol names that no server accepts.
pub(super) const HARMFUL_ALPN: &str = "harmful";

/// The start of the name of each site, and of the user that only this site has.
pub(super) const SITE_PREFIX: &str = "site-";

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Revision {
    /// Determines a live setting, and the user of all sites.
    pub(super) number: u32,
    /// Determines a setting that needs a restart.
    pub(super) exports: u32,
    pub(super) is_harmful: bool,
    /// Number of sites per stage, or 0 for all at once.
    pub(super) batch: u32,
}

pub(super) fn site_name(site: usize) -> String {
    format!("{SITE_PREFIX}{site}")
}

impl Revision {
    pub(super) const fn next(self) -> Self {
        Self { number: self.number + 1, is_harmful: false, batch: 0, ..self }
    }

    /// Returns the keys that any revision sets, each with its value as TOML, or `None` if it has its default.
    pub(super) fn settings(self) -> [(&'static str, Option<String>); 3] {
        [
            ("gateway.queue_messages_max", Some((500 + self.number).to_string())),
            ("scope.export", Some(format!("[\"meter/#\", \"door{}/#\"]", self.exports))),
            ("quic.alpn", self.is_harmful.then(|| format!("[\"{HARMFUL_ALPN}/{}\"]", self.number))),
        ]
    }

    pub(super) fn common_user(self) -> String {
        format!("sensor-{}", self.number)
    }

    pub(super) fn users(self, site: &str) -> BTreeSet<String> {
        [self.common_user(), site.to_owned()].into()
    }

    /// Returns the file. The first site's own password is left for the server to hash.
    pub(super) fn text(self, sites: usize) -> String {
        let mut text = format!("[all]\nusers.{} = '{HASH}'\n", self.common_user());
        for (key, value) in self.settings() {
            text.extend(value.map(|value| format!("{key} = {value}\n")));
        }
        for site in 0..sites {
            let name = site_name(site);
            let password = if site == 0 { "secret" } else { HASH };
            text += &format!("[site.{name}]\nusers.{name} = '{password}'\n");
        }
        text
    }
}
