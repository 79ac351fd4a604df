//! Detection of patterns that are valid, but probably do not match what their author meant.
//!
//! A topic may contain almost any character, so the wildcards and variables of other systems are valid literals.

use std::fmt;

use crate::spelling::level;

/// Characters that have no width, and come with text that was copied from a web page or a document.
const INVISIBLE: [char; 6] = ['\u{ad}', '\u{200b}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'];

const NO_BREAK_SPACE: char = '\u{a0}';

/// The likely mistakes in a pattern. Displays their causes and the correction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misspelling {
    causes: Vec<&'static str>,
    correction: Option<String>,
}

impl Misspelling {
    /// Checks a pattern in any [spelling](crate::spelling), which may have a policy's placeholders.
    ///
    /// The canonical spelling is never reported, so authors can use it for unusual topics.
    ///
    /// ```
    /// let found = macula_proto::Misspelling::in_rule("home/*/%u").unwrap();
    /// assert_eq!(found.correction(), Some("home/+/{user}"));
    /// ```
    pub fn in_rule(text: &str) -> Option<Self> {
        Corrector::new(text, Syntax::Rule).run()
    }

    /// Checks a topic filter that is in MQTT spelling even if it has no `/`.
    pub fn in_mqtt_filter(text: &str) -> Option<Self> {
        Corrector::new(text, Syntax::MqttFilter).run()
    }

    /// Returns the pattern that the author probably meant, if there is one.
    pub fn correction(&self) -> Option<&str> {
        self.correction.as_deref()
    }

    /// Applies `change` to the correction, for text that was checked as part of a longer pattern.
    #[must_use]
    pub fn map_correction(self, change: impl FnOnce(String) -> String) -> Self {
        Self { correction: self.correction.map(change), ..self }
    }
}

impl fmt::Display for Misspelling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.causes.join(", and "))?;
        self.correction.iter().try_for_each(|correction| write!(f, ": write `{correction}`"))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Rule,
    MqttFilter,
}

/// A pattern that is being corrected, one kind of mistake at a time.
struct Corrector {
    text: String,
    syntax: Syntax,
    causes: Vec<&'static str>,
    /// Whether `text` has a correction for each of the `causes`.
    is_corrected: bool,
}

impl Corrector {
    fn new(text: &str, syntax: Syntax) -> Self {
        Self { text: text.to_owned(), syntax, causes: Vec::new(), is_corrected: true }
    }

    fn run(mut self) -> Option<Misspelling> {
        self.correct_stray_characters();
        self.correct_separators();
        self.correct_levels();
        self.correct_empty_levels();
        let is_usable = self.is_corrected && !self.text.is_empty() && !self.text.contains(char::is_control);
        let correction = is_usable.then_some(self.text);
        (!self.causes.is_empty()).then_some(Misspelling { causes: self.causes, correction })
    }

    fn correct_stray_characters(&mut self) {
        let visible = self.text.replace(INVISIBLE, "").replace(NO_BREAK_SPACE, " ");
        self.replace(visible, "it contains an invisible character or a no-break space");

        let unquote = |quote| self.text.trim().strip_prefix(quote)?.strip_suffix(quote);
        if let Some(unquoted) = unquote('"').or_else(|| unquote('\'')) {
            self.replace(unquoted.to_owned(), "the inner quotes are part of the pattern");
        }
        let is_list = |separator| {
            self.text.contains(separator) && self.text.split(separator).all(|item| item.contains(['/', '.']))
        };
        if is_list(',') || is_list(';') {
            self.report("each pattern needs its own entry in the list");
        }
    }

    fn correct_separators(&mut self) {
        if !self.text.contains('/') {
            self.replace(self.text.replace('\\', "/"), "backslashes do not separate levels");
        }
        if let Some((_, filter)) = self.text.strip_prefix("$share/").and_then(|rest| rest.split_once('/')) {
            self.replace(
                filter.to_owned(),
                "a shared subscription's `$share/GROUP/` is not part of its topics",
            );
        }
        if !self.is_mqtt() {
            return;
        }
        // Dots are common within a level, as in `spBv1.0` and `example.org`, but not next to a wildcard.
        let is_only_level = !self.text.contains('/');
        let is_dotted = |level: &str| {
            let is_wildcard = |segment: &str| matches!(segment.trim(), "*" | "**" | "+" | "#" | ">");
            level.split('.').any(is_wildcard) || is_only_level && has_dot_between_words(level)
        };
        let levels = self.text.split('/').map(|level| match level {
            ".*" | ".+" => "+".to_owned(),
            _ if is_dotted(level) => level.replace('.', "/"),
            _ => level.to_owned(),
        });
        self.replace(levels.collect::<Vec<_>>().join("/"), "a dot is an ordinary character in MQTT spelling");
    }

    fn correct_levels(&mut self) {
        let separator = if self.is_mqtt() { "/" } else { "." };
        let written: Vec<String> = self.text.split(separator).map(String::from).collect();
        let mut corrected = Vec::new();
        for (at, level) in written.iter().enumerate() {
            if level.trim() != level {
                self.note("the space at the start or end of a level is part of its name");
            }
            let wildcard = self.correct_wildcard(level.trim(), at == 0, at + 1 == written.len());
            corrected.push(wildcard.map_or_else(|| self.correct_literal(level.trim()), String::from));
        }
        self.text = corrected.join(separator);
    }

    /// Returns the wildcard that `level` stands for, if it is one of another syntax.
    fn correct_wildcard(&mut self, level: &str, is_first: bool, is_last: bool) -> Option<&'static str> {
        let (wildcard, cause) = match level {
            "*" if self.is_mqtt() => {
                ("+", "`*` is no wildcard in MQTT spelling, where `+` matches one level and `#` any number")
            }
            "+" if !self.is_mqtt() && !is_first => ("*", "the wildcard between dots is `*`"),
            "**" => ("#", "`**` is no wildcard"),
            ">" if is_last => ("#", "`>` is no wildcard"),
            _ => return None,
        };
        self.note(cause);
        Some(wildcard)
    }

    fn correct_literal(&mut self, literal: &str) -> String {
        let placeholder = placeholder_for(literal);
        match (self.syntax, placeholder) {
            (Syntax::Rule, Some(placeholder)) if placeholder == literal => {}
            (Syntax::Rule, Some(placeholder)) => {
                self.note("the placeholders are `{user}` and `{client}`");
                return placeholder.to_owned();
            }
            (Syntax::Rule, None) if has_variable(literal) => {
                self.report(
                    "the only placeholders are `{user}`, `{client}` and `{scope}`, each as a whole level",
                );
            }
            (Syntax::MqttFilter, _) if placeholder.is_some() || has_variable(literal) => {
                self.report("variables are not replaced");
            }
            _ if literal.len() > 1 && literal.contains('*') => {
                self.report("no wildcard matches only a part of a level");
            }
            _ if self.is_mqtt() && level(literal) != literal => {
                self.note("MQTT spelling has no escapes");
                return level(literal).into_owned();
            }
            _ => {}
        }
        literal.to_owned()
    }

    /// Leaves a leading slash alone, which many devices use.
    fn correct_empty_levels(&mut self) {
        while self.text.contains("//") {
            self.replace(self.text.replace("//", "/"), "two slashes in a row enclose an empty level");
        }
        if let Some(parent) = self.text.strip_suffix('/') {
            let subtree = if parent.ends_with('#') { parent.to_owned() } else { format!("{parent}/#") };
            self.replace(subtree, "a slash at the end is followed by an empty level");
        }
    }

    fn is_mqtt(&self) -> bool {
        self.syntax == Syntax::MqttFilter || self.text.contains('/')
    }

    /// Adopts `corrected`, and records `cause` if that changes the text.
    fn replace(&mut self, corrected: String, cause: &'static str) {
        if corrected != self.text {
            self.text = corrected;
            self.note(cause);
        }
    }

    /// Records a mistake that has no correction.
    fn report(&mut self, cause: &'static str) {
        self.is_corrected = false;
        self.note(cause);
    }

    fn note(&mut self, cause: &'static str) {
        if !self.causes.contains(&cause) {
            self.causes.push(cause);
        }
    }
}

/// Returns whether `level` has a dot that is not between two digits, as in a version or an address.
fn has_dot_between_words(level: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    level
        .match_indices('.')
        .any(|(at, _)| !(level[..at].ends_with(is_digit) && level[at + 1..].starts_with(is_digit)))
}

/// Returns the placeholder for a variable of any common syntax, such as mosquitto's `%u` or EMQX's `${username}`.
fn placeholder_for(level: &str) -> Option<&'static str> {
    if !level.starts_with(['%', '$', '{', '<']) {
        return None;
    }
    let name = level.trim_matches(['%', '$', '{', '}', '(', ')', '<', '>', ' ']);
    match name.to_ascii_lowercase().replace(['_', '-'], "").as_str() {
        "u" | "user" | "username" => Some("{user}"),
        "c" | "client" | "clientid" | "iot:clientid" => Some("{client}"),
        "scope" => Some("{scope}"),
        _ => None,
    }
}

/// Returns whether `level` contains `${`, `{{`, or a `%u` or `%c` that is not part of a longer word or number.
fn has_variable(level: &str) -> bool {
    let is_variable = |rest: &str| {
        rest.strip_prefix(['u', 'c'])
            .is_some_and(|after| !after.starts_with(|c: char| c.is_ascii_alphanumeric()))
    };
    level.contains("${") || level.contains("{{") || level.split('%').skip(1).any(is_variable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_in_the_syntax_of_other_systems_are_corrected() {
        for (typed, meant) in [
            ("home/*/camera", "home/+/camera"),
            ("home/anna/*", "home/anna/+"),
            ("home/**", "home/#"),
            ("home.>", "home.#"),
            ("home.+.camera", "home.*.camera"),
            ("home/.*/camera", "home/+/camera"),
            ("home/anna.*", "home/anna/+"),
            ("home/%u/camera", "home/{user}/camera"),
            ("tele.%c", "tele.{client}"),
            ("${username}", "{user}"),
            ("home/${clientid}/#", "home/{client}/#"),
            ("home/$USER/<client-id>/{{ user }}", "home/{user}/{client}/{user}"),
            ("home.anna.camera ", "home.anna.camera"),
            (" home/+/camera", "home/+/camera"),
            ("home / * / camera", "home/+/camera"),
            ("\u{feff}home/camera\u{a0}", "home/camera"),
            ("'home/camera'", "home/camera"),
            ("home\\camera", "home/camera"),
            ("home///camera", "home/camera"),
            ("home/camera/", "home/camera/#"),
            ("home/#/", "home/#"),
            ("home/K-_c3-_bcche/+", "home/Küche/+"),
            ("$share/workers/home/+", "home/+"),
        ] {
            let found = Misspelling::in_rule(typed).unwrap_or_else(|| panic!("`{typed}` is not reported"));
            assert_eq!(found.correction(), Some(meant), "{typed}");
            assert_eq!(Misspelling::in_rule(meant), None, "{meant}");
        }
    }

    #[test]
    fn rules_without_an_equivalent_are_reported_without_a_correction() {
        for typed in ["home/cam*", "home/dev-%u/#", "home/${cert_cn}", "home/camera, home/door", " "] {
            let found = Misspelling::in_rule(typed).unwrap_or_else(|| panic!("`{typed}` is not reported"));
            assert_eq!(found.correction(), None, "{typed}");
        }
    }

    #[test]
    fn unusual_topics_are_not_reported() {
        for text in [
            "#",
            "+",
            "+.status",
            "home.*.camera",
            "lamps/Living room/+",
            "lamps/Kitchen, north",
            "spBv1.0/+/NDATA/#",
            "example.org/status",
            "/leading/slash",
            "$SYS/#",
            "homie/+/$state",
            "user/client/100%/K%c3%bcche",
            "home.-_2a.-_25u.camera-_20.-_",
        ] {
            assert_eq!(Misspelling::in_rule(text), None, "{text}");
        }
    }

    #[test]
    fn mqtt_filters_have_no_dots_and_no_placeholders() {
        for (typed, meant) in [
            ("sensors.*", Some("sensors/+")),
            ("sensors.#", Some("sensors/#")),
            ("sensors.hall.1", Some("sensors/hall/1")),
            ("*", Some("+")),
            ("sensors/# ", Some("sensors/#")),
            ("tele/{client}/#", None),
            ("tele/%c/#", None),
        ] {
            assert_eq!(Misspelling::in_mqtt_filter(typed).unwrap().correction(), meant, "{typed}");
        }
        for text in ["#", "sensors", "v1.0", "192.0.2.1", "example.org/+"] {
            assert_eq!(Misspelling::in_mqtt_filter(text), None, "{text}");
        }
    }

    #[test]
    fn message_lists_each_cause_once() {
        assert_eq!(
            Misspelling::in_rule(" home/%u/%c ").unwrap().to_string(),
            "the space at the start or end of a level is part of its name, and the placeholders are `{user}` and \
             `{client}`: write `home/{user}/{client}`"
        );
    }
}
