//! The fleet file, which has the settings and MQTT users of all sites. docs/reference/provisioning.md describes it.
//!
//! ```
//! use macula_config::fleet::FleetFile;
//!
//! let text = "[all]\nnode.metered = false\n[group.vans]\nsites = ['van-*']\nnode.metered = true";
//! let file = FleetFile::parse("fleet.toml", text)?;
//! assert_eq!(file.values_for("van-7").settings["node.metered"], "true");
//! assert_eq!(file.values_for("shop").settings["node.metered"], "false");
//! # Ok::<(), macula_config::ConfigErrors>(())
//! ```

mod passwords;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula_membership::names::check_name;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use self::passwords::{HashedUser, JointHashes};
pub use self::passwords::{PasswordHasher, UserEntry, is_hash};
use crate::schema::key::raw;
pub use crate::source::versioned::portable_line;
use crate::source::{explain_toml_error, line_of, read_text};
use crate::{Config, ConfigError, ConfigErrors, Entry, Kind, Origin, Raw, Value};

/// The keys that a site keeps to itself: its consent, and what would cut it off or rename it.
const SITE_KEYS: [&str; 6] = [
    "admin.remote",
    "forward.remote_additions",
    "node.isolated",
    "scope.enabled",
    "scope.name",
    "scope.name_from",
];

/// The other keys that a board's own configuration needs in order to enrol and to be managed.
const ENROLMENT_KEYS: [&str; 5] = [
    "bootstrap.enrol_in_background",
    "fleet.report",
    "scope.prefix",
    "security.policy_from_mesh",
    "supervision.partial_start",
];

/// The key with which a site disregards the file's [listeners](is_listener).
pub const KEEP_LISTENERS_KEY: &str = "fleet.keep_listeners";

const LISTENER_KEYS: [&str; 6] = [
    "gateway.http",
    "gateway.http_tls",
    "gateway.listeners",
    "gateway.mqtt",
    "gateway.mqtt_tls",
    "gateway.mqtt_ws",
];

/// A valid fleet file. It has no `Debug`, because it may contain passwords.
#[derive(Clone, Default)]
pub struct FleetFile {
    /// In order of increasing precedence.
    sections: Vec<Section>,
    /// The positions of the sections that list each name, with any final `*`.
    by_name: BTreeMap<String, Vec<usize>>,
    joint_hashes: JointHashes,
}

macula_proto::opaque_debug!(FleetFile);

/// The part of a [`FleetFile`] that applies to one site.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SiteValues {
    /// The value of each configuration key, as TOML.
    pub settings: BTreeMap<String, String>,
    /// The passwords of each user, separated by a space. Only hashes can be told apart in this form.
    pub users: BTreeMap<String, String>,
}

macula_proto::opaque_debug!(SiteValues);

#[derive(Clone, Default)]
struct Section {
    /// The names of its sites. A final `*` matches any ending.
    sites: Vec<String>,
    /// Whether it is a `[site.NAME]`.
    is_single: bool,
    /// Each entry with its value as it was written.
    settings: Vec<(Entry, Raw)>,
    users: Vec<UserEntry>,
}

/// Returns whether `key` is reserved for the site, so that a fleet file may not set it.
pub fn is_site_only(key: &str) -> bool {
    SITE_KEYS.contains(&key)
}

/// Returns whether every board has `key` in its own configuration, whatever the fleet file says.
pub fn is_for_enrolment(key: &str) -> bool {
    is_site_only(key) || ENROLMENT_KEYS.contains(&key)
}

/// Returns whether `key` opens listeners of the gateway.
pub fn is_listener(key: &str) -> bool {
    LISTENER_KEYS.contains(&key)
}

/// Describes a part of a password that is easy to overlook, and that a device's password probably lacks.
pub fn hidden_part(password: &str) -> Option<String> {
    let is_hidden = |c: &char| {
        *c != ' ' && (c.is_whitespace() || c.is_control())
            || matches!(c, '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}')
    };
    match password.chars().find(is_hidden) {
        Some(hidden) => Some(format!("contains the invisible character {}", hidden.escape_unicode())),
        None => (password.trim() != password).then(|| "begins or ends with a space".into()),
    }
}

/// Reads the text of a fleet file, in any encoding that a configuration file may have.
///
/// # Errors
/// [`ConfigError::Unreadable`] if the file is missing, larger than 1 MiB or not text.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    read_text(path).map_err(|cause| ConfigError::Unreadable { path: path.into(), cause })
}

/// Removes the comments from a valid file, because they may contain passwords. The hashes that
/// [`FleetFile::prepare_successor`] has added stay.
pub fn without_comments(text: &str) -> String {
    retain_comments(text, |comment| passwords::parse_comment(comment).is_some())
}

fn retain_comments(text: &str, keeps: fn(&str) -> bool) -> String {
    let mut kept = String::new();
    for token in Source::new(text).lex() {
        let part = &text[token.span().start()..token.span().end()];
        if token.kind() != TokenKind::Comment || keeps(part) {
            kept += part;
        }
    }
    kept
}

impl FleetFile {
    /// Parses and validates `text`. `path` names it in errors.
    ///
    /// # Errors
    /// Returns each mistake with its line.
    pub fn parse(path: &str, text: &str) -> Result<Self, ConfigErrors> {
        let mut parser = Parser {
            path: Arc::new(path.into()),
            line_ends: text.match_indices('\n').map(|(at, _)| at).collect(),
            defaults: Config::default(),
            errors: Vec::new(),
        };
        let document = DeTable::parse(text).map_err(|error| {
            let line = line_of(text, error.span().map_or(0, |span| span.start));
            let origin = Origin::File { path: parser.path.clone(), line };
            let cause = explain_syntax(error.message(), text.lines().nth(line - 1).unwrap_or_default());
            ConfigErrors(vec![ConfigError::Syntax { origin, cause }])
        })?;
        let sections = parser.sections(document.get_ref());
        if !parser.errors.is_empty() {
            return Err(ConfigErrors(parser.errors));
        }
        let mut by_name = BTreeMap::<String, Vec<usize>>::new();
        for (at, section) in sections.iter().enumerate() {
            section.sites.iter().for_each(|name| by_name.entry(name.clone()).or_default().push(at));
        }
        Ok(Self { sections, by_name, joint_hashes: JointHashes::read(text) })
    }

    /// Validates the `text` that is to replace this file, and returns it with a hash in the place of each password,
    /// and [without its comments](without_comments).
    ///
    /// `hash` is also called for several passwords joined into one. Those hashes end the text as comments, and spare the next
    /// file a call for each unchanged password.
    ///
    /// # Errors
    /// As for [`parse`](Self::parse), or if `hash` fails, or if the text has no section, since that would remove every user.
    pub fn prepare_successor(
        &self,
        path: &str,
        text: &str,
        hash: PasswordHasher<'_>,
    ) -> Result<String, ConfigErrors> {
        let fault_at = |offset, fault| {
            let origin = Origin::File { path: Arc::new(path.into()), line: line_of(text, offset) };
            ConfigErrors(vec![ConfigError::Fleet { origin, fault }])
        };
        let written = Self::parse(path, text)?;
        if written.site_names().is_empty() {
            return Err(fault_at(
                0,
                "the file has no section; to remove all settings and users, write `[all]`".into(),
            ));
        }
        let mut known = BTreeMap::new();
        known.extend(self.users().into_iter().map(|user| ((&user.section, &user.name), &*user.passwords)));
        let mut users = Vec::new();
        for entry in written.users() {
            let hashes = known.get(&(&entry.section, &entry.name)).copied().unwrap_or_default();
            users.push(HashedUser { entry, hashes: hashes.to_vec() });
        }
        let joint_hashes = passwords::hash_all(&mut users, &self.joint_hashes, hash)
            .map_err(|refusal| fault_at(refusal.offset, refusal.reason))?;
        let mut hashed = String::new();
        let mut copied = 0;
        for HashedUser { entry, hashes } in users {
            hashed += &text[copied..entry.span.start];
            hashed += &Value::List(hashes).to_string();
            copied = entry.span.end;
        }
        Ok(retain_comments(&(hashed + &text[copied..]), |_| false) + &joint_hashes.to_comments())
    }

    /// Returns the values of a site. For the empty name, these are the values of `[all]`.
    pub fn values_for(&self, site: &str) -> SiteValues {
        self.values_for_names(&[site.into()])
    }

    /// Returns the values of a site that has had these `names`, from the current to the first.
    ///
    /// The sections for any of them apply. A `[site.NAME]` overrides those with earlier names.
    pub fn values_for_names(&self, names: &[String]) -> SiteValues {
        let mut values = SiteValues::default();
        for section in self.sections_for(names) {
            for (Entry { key, value, .. }, _) in &section.settings {
                values.settings.insert(key.name.into(), value.to_string());
            }
            for user in &section.users {
                match user.passwords.is_empty() {
                    true => values.users.remove(&user.name),
                    false => values.users.insert(user.name.clone(), user.passwords.join(" ")),
                };
            }
        }
        values
    }

    /// Returns the sections for a site with these `names`, in order of increasing precedence.
    fn sections_for(&self, names: &[String]) -> impl Iterator<Item = &Section> {
        let mut groups = BTreeSet::new();
        let mut singles = Vec::new();
        for name in names.iter().rev().map(|name| name.to_ascii_lowercase()) {
            let beginnings = (0..=name.len()).filter_map(|end| Some(format!("{}*", name.get(..end)?)));
            for at in beginnings.chain([name.clone()]).filter_map(|it| self.by_name.get(&it)).flatten() {
                match self.sections[*at].is_single {
                    true => singles.push(*at),
                    false => _ = groups.insert(*at),
                }
            }
        }
        groups.into_iter().chain(singles).map(|at| &self.sections[at])
    }

    /// Returns the names of sites that the file mentions, in lower case. A final `*` stands for any ending.
    pub fn site_names(&self) -> Vec<&str> {
        self.sections.iter().flat_map(|section| &section.sites).map(String::as_str).collect()
    }

    /// Returns the users of all sections, in the order of the file.
    pub fn users(&self) -> Vec<&UserEntry> {
        let mut users: Vec<_> = self.sections.iter().flat_map(|section| &section.users).collect();
        macula_proto::sort::by_key(&mut users, |user| user.span.start);
        users
    }
}

type Item<'a> = Spanned<DeValue<'a>>;

struct Parser {
    path: Arc<PathBuf>,
    line_ends: Vec<usize>,
    defaults: Config,
    errors: Vec<ConfigError>,
}

impl Parser {
    fn sections(&mut self, document: &DeTable<'_>) -> Vec<Section> {
        for (name, item) in document {
            if !["all", "group", "site"].contains(&&**name.get_ref()) {
                self.fault(item, "expected a section `[all]`, `[group.NAME]` or `[site.NAME]`");
            }
        }
        let mut sections = Vec::new();
        if let Some(item) = document.get("all") {
            sections.push(Section { sites: vec!["*".into()], ..self.section("all", item) });
        }
        for (name, item) in self.members(document.get("group")) {
            if item.get_ref().get("sites").is_none() {
                self.fault(item, "a group needs a list such as `sites = [\"van-*\"]`");
            }
            sections.push(self.section(&format!("group.{name}"), item));
        }
        for (name, item) in self.members(document.get("site")) {
            if let Err(why) = check_name(name) {
                self.fault(item, &format!("not the name of a site: {why}"));
            }
            let section = self.section(&format!("site.{name}"), item);
            sections.push(Section { sites: vec![name.to_ascii_lowercase()], is_single: true, ..section });
        }
        sections
    }

    fn section(&mut self, title: &str, table: &Item<'_>) -> Section {
        let mut section = Section::default();
        for (name, item) in self.members(Some(table)) {
            match name {
                "sites" if title.starts_with("group.") => section.sites = self.site_names(item),
                "users" => {
                    for (name, item) in self.members(Some(item)) {
                        let passwords = self.passwords(item);
                        section.users.push(UserEntry {
                            section: title.into(),
                            name: name.into(),
                            passwords,
                            span: item.span(),
                        });
                    }
                }
                _ if item.get_ref().is_table() => {
                    for (field, item) in self.members(Some(item)) {
                        section.settings.extend(self.setting(&format!("{name}.{field}"), item));
                    }
                }
                _ => section.settings.extend(self.setting(name, item)),
            }
        }
        section
    }

    /// Returns the entries of a table in the order of the file.
    fn members<'a, 'i>(&mut self, table: Option<&'a Item<'i>>) -> Vec<(&'a str, &'a Item<'i>)> {
        let Some(table) = table else { return Vec::new() };
        let DeValue::Table(entries) = table.get_ref() else {
            self.fault(table, "expected a section, or keys such as `users.NAME`");
            return Vec::new();
        };
        let mut members: Vec<_> = entries.iter().map(|(name, item)| (&**name.get_ref(), item)).collect();
        macula_proto::sort::by_key(&mut members, |(_, item)| item.span().start);
        members
    }

    fn site_names(&mut self, item: &Item<'_>) -> Vec<String> {
        let is_valid =
            |name: &String| name == "*" || check_name(name.strip_suffix('*').unwrap_or(name)).is_ok();
        let names = strings(item).filter(|names| names.iter().all(is_valid));
        if names.is_none() {
            self.fault(item, "expected a list of the sites' names, each of which may end with `*`");
        }
        names.iter().flatten().map(|name| name.to_ascii_lowercase()).collect()
    }

    fn passwords(&mut self, item: &Item<'_>) -> Vec<String> {
        let passwords = strings(item).filter(|all| all.len() <= 2 && !all.iter().any(String::is_empty));
        if passwords.is_none() {
            self.fault(
                item,
                "expected a password in quotes, or a list of two; a name with a dot needs quotes too",
            );
        }
        passwords.unwrap_or_default()
    }

    fn setting(&mut self, key: &str, item: &Item<'_>) -> Option<(Entry, Raw)> {
        let origin = self.origin(item);
        let written = raw(item.get_ref());
        match self.defaults.parse(key, &written, origin.clone()) {
            Err(ConfigError::Unknown { key, hint, .. }) => {
                self.errors.push(ConfigError::Unknown { key, origin, hint });
            }
            Err(error) => self.errors.push(error),
            Ok(_) if is_site_only(key) || self.defaults.check_savable(key).is_err() => {
                self.fault(item, &format!("`{key}` can only be set at the site itself"));
            }
            Ok(entry) => match (entry.key.kind, &entry.value, &written) {
                (Kind::Path, Value::Text(_), Raw::Text(path)) if !path.starts_with('/') => {
                    self.fault(item, &format!("`{key}` names a file at the site, and must begin with `/`"));
                }
                _ => return Some((entry, written)),
            },
        }
        None
    }

    fn fault(&mut self, item: &Item<'_>, fault: &str) {
        self.errors.push(ConfigError::Fleet { origin: self.origin(item), fault: fault.into() });
    }

    fn origin(&self, item: &Item<'_>) -> Origin {
        let line = 1 + self.line_ends.partition_point(|end| *end < item.span().start);
        Origin::File { path: self.path.clone(), line }
    }
}

/// Adds advice to the TOML parser's `message`, without quoting the `line`, which may have a password.
fn explain_syntax(message: &str, line: &str) -> String {
    if line.contains(['“', '”', '„', '‘', '’']) {
        return format!("{message}; the line has typographic quotes, and TOML needs straight ones");
    }
    explain_toml_error(message, &line.replace('=', ""))
}

/// Returns a string or a list of strings as a list.
fn strings(item: &Item<'_>) -> Option<Vec<String>> {
    match item.get_ref() {
        DeValue::String(text) => Some(vec![text.to_string()]),
        DeValue::Array(items) => items.iter().map(|item| item.get_ref().as_str().map(String::from)).collect(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_overrides_later_groups_which_override_earlier_ones_and_all() {
        let text = "[site.Van-1]\nrouting.k = 4\nusers.a = []\n\
                    [group.z]\nsites = ['van-*']\nrouting.k = 5\nusers.b = ['x', 'y']\n\
                    [group.a]\nsites = ['van-1', 'van-2']\nrouting.k = 6\n\
                    [all.routing]\nk = 7\n[all.users]\na = 'p'";
        let file = FleetFile::parse("f", text).unwrap();
        let [first, second, third, shop] =
            ["van-1", "VAN-2", "van-3", "shop"].map(|site| file.values_for(site));
        assert_eq!(
            [&first, &second, &third, &shop].map(|it| &it.settings["routing.k"]),
            ["4", "6", "5", "7"]
        );
        assert_eq!(first.users, [("b".into(), "x y".into())].into());
        assert_eq!(shop.users, [("a".into(), "p".into())].into());
    }

    #[test]
    fn a_renamed_site_keeps_the_sections_of_its_earlier_names() {
        let text = "[site.bus]\nrouting.k = 4\nusers.c = []\n[site.van-1]\nrouting.k = 5\nusers.a = 'p'\n\
                    [group.vans]\nsites = ['van-*']\nusers.b = 'q'\nusers.c = 'r'";
        let values = FleetFile::parse("f", text).unwrap().values_for_names(&["bus".into(), "van-1".into()]);
        assert_eq!(values.settings["routing.k"], "4");
        assert_eq!(values.users.keys().collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn a_prepared_file_has_no_password_even_in_a_comment() {
        let text = "# was: secret\n[all] # secret\nscope.export = ['a/#']\nusers.a = 'secret' # secret\n\
                    # users.b = 'secret'\r\nusers.c = ['secret', # secret\n'se#cret']\n";
        let hash = |user: &UserEntry, _: &[String]| Ok(vec![format!("$7${}", user.name)]);
        let prepared = FleetFile::default().prepare_successor("f", text, &hash).unwrap();
        assert!(!prepared.contains("cret"), "{prepared}");
        let values = FleetFile::parse("f", &prepared).unwrap().values_for("van");
        assert_eq!(values.settings["scope.export"], r#"["a/#"]"#);
        assert_eq!(values.users.values().collect::<Vec<_>>(), ["$7$a", "$7$c"]);
    }

    #[test]
    fn a_mistake_names_its_line_and_no_password() {
        for (line, cause) in [
            ("scope.exprot = ['a']", "did you mean `scope.export`"),
            ("scope.export = ['a/#/b']", "`scope.export`"),
            ("admin.remote = 'change'", "site itself"),
            ("node.name = 'a'", "site itself"),
            ("gateway.users_file = 'users'", "must begin with `/`"),
            ("users.a = secret", "not valid TOML"),
            ("users.a\u{a0}= 'secret'", "whitespace that TOML does not allow"),
            ("users.a = “secret”", "typographic quotes"),
            ("users.a.b = 'secret'", "needs quotes"),
            ("users = 'secret'", "users.NAME"),
            ("user.a = 'secret'", "unknown key"),
            ("[sites.van]", "[site.NAME]"),
            ("[site.'van-*']", "not the name"),
            ("[group.vans]", "needs a list"),
        ] {
            let error = FleetFile::parse("f", &format!("[all]\n\n{line}\n")).expect_err(line).to_string();
            assert!(
                error.starts_with("f:3: ") && error.contains(cause) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
