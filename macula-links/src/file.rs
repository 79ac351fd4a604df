//! Parses `gateway.links_file`, which has one TOML table for each link and bridge that this node dials.
//!
//! Errors appear in logs and health reports, and users sometimes put passwords in the wrong field. Errors
//! therefore give a line number and only quote text that cannot be a password.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::config::tls_files::authorities;
use macula::config::{Kind, Rule};
use macula::pubsub::Pattern;
use macula::pubsub::spelling::canonical;
use macula::{Name, Realm};
use macula_http::client_tls;
use macula_http::messaging::without_slashes;
use macula_proto::Misspelling;
use macula_proto::sort::CollectTree as _;
use rustls::ClientConfig;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use crate::bridges::Bridge;
use crate::calls::Procedures;
use crate::frame::Hello;
use crate::scope::{LinkScope, NAMES_MAX};
use crate::settings::{
    BACKLOG_BYTES_MAX, ParseError, REALM, Values, WHEN_FULL, parse_authority, read_password, text_of,
};

/// Maximum number of links and bridges in the file.
const LINKS_MAX: usize = 64;

/// The contents of a links file.
#[derive(Default)]
pub(crate) struct LinksFile {
    pub(crate) links: Vec<Link>,
    pub(crate) bridges: Vec<Bridge>,
}

/// A link that this node dials.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// User name and password on the remote gateway; `None` for anonymous access.
    pub(crate) login: Option<(String, String)>,
    pub(crate) realm: Realm,
    realm_there: String,
    pub(crate) scope: LinkScope,
    /// The password and certificate files that the link refers to.
    pub(crate) files: Vec<PathBuf>,
    /// All settings and file contents, for detecting changes.
    fingerprint: Vec<String>,
}

fn names(each: Rule) -> Kind {
    Kind::List { each, items_min: 0, items_max: NAMES_MAX }
}

/// Returns the valid keys of a link table, in the order the manual lists them.
fn keys() -> [(&'static str, Kind); 14] {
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
        BACKLOG_BYTES_MAX,
        WHEN_FULL,
    ]
}

const URL: Rule = Rule {
    expects: "the address of a port that the remote node opens with `gateway.http` or `gateway.http_tls`, such as `https://garden.example.org:8443`",
    check: |text| match parse_url(text) {
        Some(_) => Ok(()),
        None if text.contains('@') => Err("user and password belong in `user` and `password_file`".into()),
        None => Err("it must have a scheme, a host and a port from 1 to 65535, and no path".into()),
    },
};

const USER: Rule = Rule {
    expects: "a user name on the remote gateway, without a colon",
    check: |text| {
        if text.is_empty() || text.contains(':') {
            Err("the password belongs in `password_file`".into())
        } else {
            Ok(())
        }
    },
};

const PATTERN: Rule = Rule { expects: "a topic or pattern, as in `home.#`", check: check_pattern };

/// Validates a link's pattern, which must have the MQTT or the escaped spelling. The error suggests a correction.
fn check_pattern(text: &str) -> Result<(), String> {
    check_mqtt_spelling(text)?;
    let Err(error) = without_slashes(text).parse::<Pattern>() else { return Ok(()) };
    let misspelling = Misspelling::in_rule(text);
    let meant = misspelling.as_ref().map_or(Some(text), Misspelling::correction);
    // Links have no placeholders.
    let meant =
        meant.filter(|meant| !meant.contains('{')).and_then(|meant| canonical(meant).parse::<Pattern>().ok());
    Err(meant.map_or_else(|| error.to_string(), |meant| format!("{error}; did you mean `{meant}`?")))
}

fn check_topic(text: &str) -> Result<(), String> {
    check_mqtt_spelling(text)?;
    without_slashes(text).parse::<Name>().map(drop).map_err(|error| error.to_string())
}

/// Rejects text with slashes that is valid, but probably a mistake.
fn check_mqtt_spelling(text: &str) -> Result<(), String> {
    let misspelling = Misspelling::in_mqtt_filter(text).filter(|_| text.contains('/'));
    misspelling.map_or(Ok(()), |misspelling| Err(misspelling.to_string()))
}

const PROCEDURE: Rule = Rule { expects: "a procedure, as in `text.upper`", check: check_topic };

const PREFIX: Rule = Rule { expects: "a topic prefix, such as `garden`", check: check_topic };

/// Parses a URL into its host, its port and whether it uses TLS.
fn parse_url(url: &str) -> Option<(String, u16, bool)> {
    let (scheme, rest) = url.split_once("://")?;
    let is_encrypted = match scheme {
        "https" | "wss" => true,
        "http" | "ws" => false,
        _ => return None,
    };
    let (host, port) = parse_authority(rest, if is_encrypted { 443 } else { 80 })?;
    Some((host, port, is_encrypted))
}

/// Reads and parses a links file. Parse errors include the line number.
pub(crate) fn read(path: &Path, here: &Realm) -> Result<LinksFile, String> {
    parse(&text_of(path)?, path, here)
}

/// Reads a links file, and returns its likely mistakes.
pub fn warnings(path: &Path) -> Result<Vec<String>, String> {
    let file = read(path, &Realm::default())?;
    let warnings = file.bridges.iter().flat_map(Bridge::warnings);
    Ok(warnings.map(|warning| format!("{}: {warning}", path.display())).collect())
}

/// Parses the contents of the links file at `path`.
pub(crate) fn parse(text: &str, path: &Path, here: &Realm) -> Result<LinksFile, String> {
    parse_tables(text, path, here).map_err(|ParseError { at, why }| {
        let line = 1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count();
        format!("{}:{line}: {why}", path.display())
    })
}

fn parse_tables(text: &str, path: &Path, here: &Realm) -> Result<LinksFile, ParseError> {
    let table = DeTable::parse(text).map_err(|error| syntax_error(text, &error))?;
    let mut file = LinksFile::default();
    for (name, content) in table.get_ref() {
        check_name(name)?;
        let DeValue::Table(fields) = content.get_ref() else {
            let key = keys().into_iter().map(|(key, _)| key).find(|key| *key == &**name.get_ref());
            let what = key.map_or_else(|| "this line".into(), |key| format!("`{key}`"));
            return Err(ParseError::at(
                name,
                format!("{what} belongs below the name of a link, as in `[garden]`"),
            ));
        };
        // A link may be named `bridge` too, so only the tables within that table are bridges.
        let may_have_bridges = &**name.get_ref() == "bridge";
        let (bridges, fields): (Vec<_>, Vec<_>) =
            fields.iter().partition(|(_, value)| may_have_bridges && value.get_ref().is_table());
        if !may_have_bridges || !fields.is_empty() {
            check_file_name(name, &file)?;
            let values = Values::read("a link", &keys(), fields)?;
            let link = Link::new(name.get_ref(), values, path, here);
            file.links
                .push(link.map_err(|why| ParseError::at(name, format!("[{}]: {why}", name.get_ref())))?);
        }
        for (name, content) in bridges {
            check_name(name)?;
            check_file_name(name, &file)?;
            file.bridges.push(Bridge::read((name, content), path, here)?);
        }
        if file.links.len() + file.bridges.len() > LINKS_MAX {
            return Err(ParseError {
                at: 0,
                why: format!("at most {LINKS_MAX} links are allowed, including bridges"),
            });
        }
    }
    Ok(file)
}

/// Describes a TOML syntax error without quoting its line, which may hold a password.
fn syntax_error(text: &str, error: &toml::de::Error) -> ParseError {
    let at = error.span().map_or(0, |span| span.start);
    let line =
        text.lines().nth(text.bytes().take(at).filter(|byte| *byte == b'\n').count()).unwrap_or_default();
    let mut why = error.message().to_owned();
    if line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        why.push_str("; the line contains whitespace that TOML does not allow: replace it with a space");
    }
    ParseError { at, why }
}

/// Rejects a table name that looks like a URL with a password.
fn check_name(name: &Spanned<DeString<'_>>) -> Result<(), ParseError> {
    if name.get_ref().contains(':') && name.get_ref().contains('@') {
        return Err(ParseError::at(
            name,
            "a link needs a name such as `[garden]`, and its address belongs in `url`",
        ));
    }
    Ok(())
}

/// Rejects a name under which this system cannot save a checkpoint.
fn check_file_name(name: &Spanned<DeString<'_>>, earlier: &LinksFile) -> Result<(), ParseError> {
    let links = earlier.links.iter().map(|link| &*link.name);
    let others = links.chain(earlier.bridges.iter().map(|bridge| &*bridge.name));
    crate::sys::name_conflict(name.get_ref(), others).map_or(Ok(()), |why| Err(ParseError::at(name, why)))
}

impl Link {
    fn new(name: &str, values: Values, file: &Path, here: &Realm) -> Result<Self, String> {
        let url = values.text("url").ok_or("`url` is missing")?;
        let (host, port, is_encrypted) = parse_url(url).ok_or("`url` is invalid")?;
        match (values.text("certificate_file"), is_encrypted) {
            (Some(_), false) => {
                return Err("`certificate_file` has no effect without TLS: begin `url` with https://, or remove the key".into());
            }
            (None, true) => {
                return Err(
                    "`certificate_file` is missing: an https link needs it to verify the server".into()
                );
            }
            _ => {}
        }
        let password_file = values.path("password_file", file)?;
        let certificate_file = values.path("certificate_file", file)?;
        let mut certificates = Vec::new();
        let mut tls = None;
        if let Some(path) = &certificate_file {
            certificates = authorities(path).map_err(|error| format!("`certificate_file`: {error}"))?;
            let config = client_tls::config(&certificates);
            tls = Some(config.map_err(|error| format!("`certificate_file`: {}: {error}", path.display()))?);
        }
        let password = password_file.as_deref().map(read_password).transpose();
        let password = password.map_err(|error| format!("`password_file`: {error}"))?;
        let files = password_file.into_iter().chain(certificate_file).collect();
        let login = match (values.text("user"), password) {
            (None, None) => None,
            (Some(user), Some(password)) => Some((user.to_owned(), password)),
            _ => return Err("`user` and `password_file` must be set together".into()),
        };
        let prefix_here = values.prefix("prefix");
        let prefix_there = values.prefix("prefix_there");
        let used = values.all::<Name>("call").into_iter().map(|there| {
            let here = format!("{prefix_here}{there}").parse::<Name>().map_err(|error| error.to_string())?;
            Ok::<_, String>((here, there.to_string()))
        });
        let offered =
            values.all::<Name>("offer").into_iter().map(|here| (format!("{prefix_there}{here}"), here));
        let procedures = Procedures { used: used.collect::<Result<_, _>>()?, open: offered.collect_tree() };
        let sent = values.all("send");
        let received = values.all("receive");
        let fingerprint = vec![format!("{:?}", values.0), format!("{login:?}"), format!("{certificates:?}")];
        let scope = LinkScope {
            queued: None,
            sent,
            received,
            prefix_here,
            prefix_there,
            procedures,
            queue: values.queue_limits(),
        };
        let realm = values.text("realm").and_then(|realm| realm.parse().ok()).unwrap_or_else(|| here.clone());
        let realm_there = values.text("realm_there").unwrap_or_default().to_owned();
        Ok(Self { name: name.into(), host, port, tls, login, realm, realm_there, scope, files, fingerprint })
    }

    /// Returns whether both links have the same configuration.
    pub(crate) fn is(&self, other: &Self) -> bool {
        (&self.name, &self.realm, &self.fingerprint) == (&other.name, &other.realm, &other.fingerprint)
    }

    /// Returns the WebSocket URL of the remote gateway.
    pub(crate) fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "wss" } else { "ws" };
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        format!("{scheme}://{host}:{}/v1/link", self.port)
    }

    /// Builds the part of the hello that describes the link.
    pub(crate) fn hello(&self) -> Hello {
        let LinkScope { sent, received, prefix_there, procedures: Procedures { used, open }, .. } =
            &self.scope;
        Hello {
            realm: self.realm_there.clone(),
            receives: received.iter().map(Pattern::to_string).collect(),
            sends: sent.iter().map(|pattern| format!("{prefix_there}{pattern}")).collect(),
            offers: open.keys().cloned().collect(),
            calls: used.values().cloned().collect(),
            ..Hello::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn links(text: &str) -> Result<Vec<Link>, String> {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("password"), "secret\r\n").unwrap();
        let path = directory.path().join("links.toml");
        fs::write(&path, text).unwrap();
        read(&path, &Realm::default())
            .map(|file| file.links)
            .map_err(|error| error.replace(path.to_str().unwrap(), "links.toml"))
    }

    #[test]
    fn table_parses_into_link() {
        let text = "\u{feff}[garden]\r\nurl = \"http://[::1]:8081/\"\r\nuser = \"house\"\r\npassword_file = \"password\"\r\n\
                    send = [\"home.*\"]\r\nreceive = \"#\"\r\nprefix = \"garden\"\r\nprefix_there = \"house\"\r\ncall = [\"pump.start\"]\r\n";
        let links = links(text).unwrap();
        let link = &links[0];
        assert_eq!((&*link.name, &*link.url()), ("garden", "ws://[::1]:8081/v1/link"));
        assert_eq!(link.login, Some(("house".into(), "secret".into())));
        let hello = link.hello();
        assert_eq!((hello.sends, hello.receives), (vec!["house.home.*".into()], vec!["#".into()]));
        let here: Vec<String> = link.scope.procedures.used.keys().map(Name::to_string).collect();
        assert_eq!((here, hello.calls), (vec!["garden.pump.start".into()], vec!["pump.start".into()]));
    }

    #[test]
    fn patterns_procedures_and_prefixes_accept_slashes() {
        let text =
            "[a]\nurl = 'http://garden'\nsend = ['home/+']\ncall = ['pump/start']\nprefix_there = 'x/y'";
        let hello = links(text).unwrap()[0].hello();
        assert_eq!((hello.sends, hello.calls), (vec!["x.y.home.*".into()], vec!["pump.start".into()]));
        assert!(links(&text.replace("x/y", "x/")).is_err());
    }

    #[test]
    fn misspelled_patterns_are_refused_with_a_correction() {
        for (typed, meant) in
            [("home/*/light", "write `home/+/light`"), ("Küche.>", "did you mean `K-_c3-_bcche.#`?")]
        {
            let error = links(&format!("[a]\nurl = 'http://garden'\nsend = ['{typed}']")).err().unwrap();
            assert!(error.ends_with(meant), "{error}");
        }
    }

    #[test]
    fn carriage_returns_end_lines_and_no_break_spaces_are_named() {
        assert_eq!(links("[a]\rurl = 'http://garden'\r").unwrap().len(), 1);
        let error = links("[a]\nurl\u{a0}= 'http://garden'\n").err().unwrap();
        assert!(error.starts_with("links.toml:2: ") && error.ends_with("replace it with a space"), "{error}");
    }

    #[test]
    fn errors_include_line_numbers() {
        let url = "url = \"http://127.0.0.1:1\"";
        for (text, expected) in [
            (
                format!("[a]\n{url}\nsend = [\"home/*\"]"),
                "links.toml:3: `send` is [\"home/*\"]: expected a list",
            ),
            (format!("[a]\n{url}\nsent = 1"), "links.toml:3: unknown key `sent`: a link may have url, user"),
            (
                format!("[a]\n{url}\nuser = \"x\""),
                "links.toml:1: [a]: `user` and `password_file` must be set together",
            ),
            ("\n[a]\nsend = \"a\"".into(), "links.toml:2: [a]: `url` is missing"),
            ("[a]\nurl = \"garden\"".into(), "links.toml:2: `url`: expected the address of a port"),
            ("[a]\nurl = \"https://garden\"".into(), "links.toml:1: [a]: `certificate_file` is missing"),
            (
                format!("[a]\n{url}\ncertificate_file = \"password\""),
                "links.toml:1: [a]: `certificate_file` has no effect without TLS",
            ),
            (url.into(), "links.toml:1: `url` belongs below the name of a link"),
            ("[a".into(), "links.toml:1: "),
        ] {
            let error = links(&text).err().unwrap();
            assert!(error.starts_with(expected), "{error}");
        }
        assert!(links("").unwrap().is_empty());
    }

    #[test]
    fn no_error_quotes_a_password() {
        let lines = [
            r#"url = "http://house:meadow4711@garden:8081""#,
            r#"url = "http://house:meadow4711:8081""#,
            r#"url = "http://house%3Ameadow4711%40garden""#,
            r#"url = "http://garden/?password=meadow4711""#,
            r#"url = ["http://house:meadow4711@garden"]"#,
            r#"url = http://house:meadow4711@garden"#,
            r#"url = "http://house:meadow4711@garden"#,
            r#"["http://house:meadow4711@garden"]"#,
        ];
        let beside_a_url = [
            r#"user = "house:meadow4711""#,
            r#"password = "meadow4711""#,
            r#"password = meadow4711"#,
            r#"password_file = "meadow4711""#,
            r#"password_file = "~meadow4711/x""#,
            r#"certificate_file = "https://house:meadow4711@garden/cert.pem""#,
            r#"send = ["house:meadow4711@/+"]"#,
            "realm = '''x\npassword = meadow4711'''",
            "meadow4711",
            "meadow4711 = 1",
        ];
        let beside_a_url = beside_a_url.map(|line| format!("url = 'https://garden'\n{line}"));
        for line in lines.map(String::from).into_iter().chain(beside_a_url) {
            let certificate =
                if line.contains("password_file") { "certificate_file = 'password'" } else { "" };
            for text in [format!("[a]\n{line}\n{certificate}"), line.clone()] {
                let error = links(&text).err().unwrap_or_else(|| panic!("accepted: {text}"));
                assert!(error.starts_with("links.toml:") && !error.contains("meadow"), "{text}: {error}");
            }
        }
        let missing = links("[a]\nurl = 'http://garden'\nuser = 'a'\npassword_file = 'garden.password'");
        assert!(missing.err().unwrap().contains("garden.password cannot be read"));
    }

    #[test]
    fn password_file_accepts_common_editor_encodings() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("password");
        let utf16: Vec<u8> = "\u{feff}Zoë 1\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [&utf16[..], "\u{feff}Zoë 1\r\n".as_bytes(), "Zoë 1\r".as_bytes(), "Zoë 1".as_bytes()]
        {
            fs::write(&path, content).unwrap();
            assert_eq!(read_password(&path).unwrap(), "Zoë 1");
        }
        fs::write(&path, "\n").unwrap();
        assert!(read_password(&path).unwrap_err().contains("first line is empty"));
    }
}
