//! The file that `gateway.links_file` names: a table for each link that this node dials.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::config::{Kind, Raw, Rule, Value, decoded, expanded};
use macula::{Name, Pattern, Realm};
use rustls::ClientConfig;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::accept::NAMES_MAX;
use super::calls::Procedures;
use super::end::Passing;
use super::frame::Hello;
use super::tls;

/// Links of a file.
const LINKS_MAX: usize = 64;

/// Links, passwords and certificates that are longer are none.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A link that this node dials.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) name: String,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// The user's name and password there; `None`: nobody in particular.
    pub(super) login: Option<(String, String)>,
    pub(super) realm: Realm,
    realm_there: String,
    pub(super) passing: Passing,
    /// The files that it needs.
    pub(super) files: Vec<PathBuf>,
    /// All that it is made of: as long as that is the same, so is the link.
    made_of: Vec<String>,
}

fn names(each: Rule) -> Kind {
    Kind::List { each, items_min: 0, items_max: NAMES_MAX }
}

/// What a link may have, in the order of the manual.
fn keys() -> [(&'static str, Kind); 12] {
    [
        ("url", Kind::Text(URL)),
        ("user", Kind::Text(USER)),
        ("password_file", Kind::Path),
        ("certificate_file", Kind::Path),
        ("realm", Kind::Text(REALM)),
        ("realm_there", Kind::Text(REALM)),
        ("send", names(PATTERN)),
        ("receive", names(PATTERN)),
        ("offer", names(PROCEDURE)),
        ("call", names(PROCEDURE)),
        ("prefix", Kind::Text(PREFIX)),
        ("prefix_there", Kind::Text(PREFIX)),
    ]
}

const URL: Rule = Rule {
    expects: "the address of a port that `gateway.http` or `gateway.http_tls` opens there, as in `https://garden.example.org:8443`",
    check: |text| place(text).map(drop).ok_or_else(|| format!("`{text}` is none")),
};

const USER: Rule = Rule {
    expects: "the name of a user there, without a colon",
    check: |text| {
        if text.is_empty() || text.contains(':') { Err(format!("`{text}` is none")) } else { Ok(()) }
    },
};

const REALM: Rule = Rule {
    expects: "a realm",
    check: |text| text.parse::<Realm>().map(drop).map_err(|error| error.to_string()),
};

const PATTERN: Rule = Rule {
    expects: "a topic or pattern, as in `home.#`",
    check: |text| text.parse::<Pattern>().map(drop).map_err(|error| error.to_string()),
};

const PROCEDURE: Rule = Rule {
    expects: "a procedure, as in `text.upper`",
    check: |text| text.parse::<Name>().map(drop).map_err(|error| error.to_string()),
};

const PREFIX: Rule = Rule {
    expects: "the beginning of topics, as in `garden`",
    check: |text| text.parse::<Name>().map(drop).map_err(|error| error.to_string()),
};

/// Host, port, and whether it is encrypted.
fn place(url: &str) -> Option<(String, u16, bool)> {
    let (scheme, rest) = url.split_once("://")?;
    let is_encrypted = match scheme {
        "https" | "wss" => true,
        "http" | "ws" => false,
        _ => return None,
    };
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match rest.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (rest, if is_encrypted { 443 } else { 80 }),
    };
    let is_one = !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ']);
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    is_one.then(|| (host.into(), port, is_encrypted))
}

/// The links of a file, or what is wrong with it, with the line.
pub(super) fn read(path: &Path, here: &Realm) -> Result<Vec<Link>, String> {
    parse(&text_of(path)?, path, here)
}

/// The same of the file's text.
pub(super) fn parse(text: &str, path: &Path, here: &Realm) -> Result<Vec<Link>, String> {
    let line = |at: usize| 1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count();
    let failed = |at: usize, why: &str| format!("{}:{}: {why}", path.display(), line(at));
    let table = DeTable::parse(text);
    let table = table.map_err(|error| failed(error.span().map_or(0, |span| span.start), error.message()))?;
    if table.get_ref().len() > LINKS_MAX {
        return Err(failed(0, &format!("there may be {LINKS_MAX} links")));
    }
    let mut links = Vec::new();
    for (name, content) in table.get_ref() {
        let at = name.span().start;
        let DeValue::Table(fields) = content.get_ref() else {
            return Err(failed(
                at,
                &format!("`{}` belongs below the name of a link, as in `[garden]`", name.get_ref()),
            ));
        };
        let mut values = BTreeMap::new();
        for (key, value) in fields {
            let key_at = key.span().start;
            let (key, value) = field(key.get_ref(), value).map_err(|why| failed(key_at, &why))?;
            values.insert(key, value);
        }
        let link = Link::new(name.get_ref(), Values(values), path, here);
        links.push(link.map_err(|why| failed(at, &format!("[{}]: {why}", name.get_ref())))?);
    }
    Ok(links)
}

fn text_of(path: &Path) -> Result<String, String> {
    let failed = |error: &dyn std::fmt::Display| format!("{} cannot be read: {error}", path.display());
    if fs::metadata(path).map_err(|error| failed(&error))?.len() > FILE_BYTES_MAX {
        return Err(failed(&format!("it has more than {FILE_BYTES_MAX} bytes")));
    }
    let bytes = fs::read(path).map_err(|error| failed(&error))?;
    decoded(&bytes).map(Cow::into_owned).map_err(|error| failed(&error))
}

/// A key that there is, and its value if that keeps the rule.
fn field(key: &str, value: &Spanned<DeValue<'_>>) -> Result<(&'static str, Value), String> {
    let Some((key, kind)) = keys().into_iter().find(|(known, _)| *known == key) else {
        let known: Vec<&str> = keys().iter().map(|(key, _)| *key).collect();
        return Err(format!("unknown key `{key}`: a link may have {}", known.join(", ")));
    };
    let text = |item: &Spanned<DeValue<'_>>| item.get_ref().as_str().map(String::from);
    let raw = match value.get_ref() {
        DeValue::Array(items) => items.iter().map(text).collect::<Option<Vec<_>>>().map(Raw::List),
        one => one.as_str().map(|text| match kind {
            Kind::List { .. } => Raw::List(vec![text.into()]),
            _ => Raw::Text(text.into()),
        }),
    };
    let raw = raw.ok_or_else(|| format!("`{key}`: expected {}", kind.rule()))?;
    kind.read(&raw).map(|value| (key, value)).map_err(|rule| format!("`{key}` is {raw}: {rule}"))
}

struct Values(BTreeMap<&'static str, Value>);

impl Values {
    fn text(&self, key: &str) -> Option<&str> {
        if let Some(Value::Text(text)) = self.0.get(key) { Some(text) } else { None }
    }

    /// The items of a list, which keep its rule.
    fn all<T: std::str::FromStr>(&self, key: &str) -> Vec<T> {
        let Some(Value::List(items)) = self.0.get(key) else { return Vec::new() };
        items.iter().filter_map(|item| item.parse().ok()).collect()
    }

    /// What a file holds that stands beside this one, unless its path is a whole one.
    fn file(&self, key: &str, beside: &Path) -> Result<Option<(PathBuf, String)>, String> {
        let Some(written) = self.text(key) else { return Ok(None) };
        let path = expanded(written)?;
        let path = beside.parent().map(|parent| parent.join(&path)).unwrap_or(path);
        let text = text_of(&path).map_err(|error| format!("`{key}`: {error}"))?;
        Ok(Some((path, text)))
    }

    /// A prefix with the dot behind it.
    fn prefix(&self, key: &str) -> String {
        self.text(key).map(|prefix| format!("{prefix}.")).unwrap_or_default()
    }
}

impl Link {
    fn new(name: &str, values: Values, file: &Path, here: &Realm) -> Result<Self, String> {
        let url = values.text("url").ok_or("`url` is missing")?;
        let (host, port, is_encrypted) = place(url).ok_or("`url` is none")?;
        let password = values.file("password_file", file)?;
        let certificate = values.file("certificate_file", file)?;
        let tls = match (&certificate, is_encrypted) {
            (_, false) => None,
            (Some((path, text)), true) => Some(
                tls::config(text)
                    .map_err(|error| format!("`certificate_file`: {}: {error}", path.display()))?,
            ),
            (None, true) => return Err("`certificate_file` is missing, which says whom to believe".into()),
        };
        let files = [&password, &certificate].into_iter().flatten().map(|(path, _)| path.clone()).collect();
        let first_line = |(_, text): (PathBuf, String)| text.lines().next().unwrap_or_default().to_owned();
        let password = password.map(first_line);
        let login = match (values.text("user"), password) {
            (None, None) => None,
            (Some(user), Some(password)) => Some((user.to_owned(), password)),
            _ => return Err("`user` and `password_file` belong together".into()),
        };
        let (prefix_here, prefix_there) = (values.prefix("prefix"), values.prefix("prefix_there"));
        let used = values.all::<Name>("call").into_iter().map(|there| {
            let here = format!("{prefix_here}{there}").parse::<Name>().map_err(|error| error.to_string())?;
            Ok::<_, String>((here, there.to_string()))
        });
        let offered =
            values.all::<Name>("offer").into_iter().map(|here| (format!("{prefix_there}{here}"), here));
        let procedures = Procedures { used: used.collect::<Result<_, _>>()?, open: offered.collect() };
        let (sent, received) = (values.all("send"), values.all("receive"));
        let made_of =
            vec![format!("{:?}", values.0), format!("{login:?}"), certificate.unwrap_or_default().1];
        let passing = Passing { sent, received, prefix_here, prefix_there, procedures };
        let realm = values.text("realm").and_then(|realm| realm.parse().ok()).unwrap_or_else(|| here.clone());
        let realm_there = values.text("realm_there").unwrap_or_default().to_owned();
        Ok(Self { name: name.into(), host, port, tls, login, realm, realm_there, passing, files, made_of })
    }

    /// Whether nothing has changed.
    pub(super) fn is(&self, other: &Self) -> bool {
        (&self.name, &self.realm, &self.made_of) == (&other.name, &other.realm, &other.made_of)
    }

    /// The path of the other end, for its WebSocket.
    pub(super) fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "wss" } else { "ws" };
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        format!("{scheme}://{host}:{}/v1/link", self.port)
    }

    /// What it says first.
    pub(super) fn hello(&self, run: u64) -> Hello {
        let Passing { sent, received, prefix_there, procedures: Procedures { used, open }, .. } =
            &self.passing;
        Hello {
            run,
            refusal: String::new(),
            realm: self.realm_there.clone(),
            receives: received.iter().map(Pattern::to_string).collect(),
            sends: sent.iter().map(|pattern| format!("{prefix_there}{pattern}")).collect(),
            offers: open.keys().cloned().collect(),
            calls: used.values().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links(text: &str) -> Result<Vec<Link>, String> {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("password"), "secret\r\n").unwrap();
        let path = directory.path().join("links.toml");
        fs::write(&path, text).unwrap();
        read(&path, &Realm::default()).map_err(|error| error.replace(path.to_str().unwrap(), "links.toml"))
    }

    #[test]
    fn a_link_is_a_table() {
        let text = "\u{feff}[garden]\r\nurl = \"http://[::1]:8081/\"\r\nuser = \"house\"\r\npassword_file = \"password\"\r\n\
                    send = [\"home.*\"]\r\nreceive = \"#\"\r\nprefix = \"garden\"\r\nprefix_there = \"house\"\r\ncall = [\"pump.start\"]\r\n";
        let links = links(text).unwrap();
        let link = &links[0];
        assert_eq!((&*link.name, &*link.url()), ("garden", "ws://[::1]:8081/v1/link"));
        assert_eq!(link.login, Some(("house".into(), "secret".into())));
        let hello = link.hello(7);
        assert_eq!((hello.sends, hello.receives), (vec!["house.home.*".into()], vec!["#".into()]));
        let here: Vec<String> = link.passing.procedures.used.keys().map(Name::to_string).collect();
        assert_eq!((here, hello.calls), (vec!["garden.pump.start".into()], vec!["pump.start".into()]));
    }

    #[test]
    fn mistakes_are_named_with_their_line() {
        let url = "url = \"http://127.0.0.1:1\"";
        for (text, expected) in [
            (
                format!("[a]\n{url}\nsend = [\"home/+\"]"),
                "links.toml:3: `send` is [\"home/+\"]: expected a list",
            ),
            (format!("[a]\n{url}\nsent = 1"), "links.toml:3: unknown key `sent`: a link may have url, user"),
            (
                format!("[a]\n{url}\nuser = \"x\""),
                "links.toml:1: [a]: `user` and `password_file` belong together",
            ),
            ("\n[a]\nsend = \"a\"".into(), "links.toml:2: [a]: `url` is missing"),
            (
                "[a]\nurl = \"garden\"".into(),
                "links.toml:2: `url` is \"garden\": expected the address of a port",
            ),
            ("[a]\nurl = \"https://garden\"".into(), "links.toml:1: [a]: `certificate_file` is missing"),
            (url.into(), "links.toml:1: `url` belongs below the name of a link"),
            ("[a".into(), "links.toml:1: "),
        ] {
            let error = links(&text).err().unwrap();
            assert!(error.starts_with(expected), "{error}");
        }
        assert!(links("").unwrap().is_empty());
    }
}
