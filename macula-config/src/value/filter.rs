//! Topics and topic filters, in any [spelling](macula_proto::spelling).

use macula_proto::spelling::canonical;
use macula_proto::{Misspelling, Name};
use macula_pubsub::Pattern;

/// Parses a filter. A likely mistake is an error, because the filter would silently match nothing.
pub(crate) fn pattern(text: &str) -> Result<Pattern, String> {
    let shown = text.escape_debug();
    if text.contains(['{', '}']) {
        return Err(format!("`{shown}` has a placeholder, which only policies support"));
    }
    if text.starts_with("$share/") {
        return Err(format!("`{shown}` is a shared subscription: leave out `$share/` and the group"));
    }
    if let Some(name) = text.strip_prefix("$call/").or(text.strip_prefix("$serve/")) {
        return Err(format!("`{shown}` names a procedure: write `{}`", name.escape_debug()));
    }
    if let Some(misspelling) = Misspelling::in_rule(text) {
        return Err(format!("`{shown}` probably matches nothing, because {misspelling}"));
    }
    let pattern = canonical(text).parse::<Pattern>().map_err(|error| error.to_string())?;
    if pattern.as_str().contains("#.") {
        return Err(format!("`{shown}` has a `#` before its end"));
    }
    Ok(pattern)
}

pub(crate) fn topic(text: &str) -> Result<Name, String> {
    if text.ends_with('/') {
        return Err("it must not end with `/`".into());
    }
    pattern(text)?.as_str().parse().map_err(|_| format!("`{text}` has a wildcard"))
}
