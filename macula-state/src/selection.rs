//! The sealed registers that a watch is about.

use crate::codec::DecodeError;

/// Maximum number of patterns in a peer's selection.
const PATTERNS_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Selection {
    #[default]
    Nothing,
    /// The values without a blob that the public replicas have written themselves, for the offline cache.
    OfReplicas,
    /// The registers whose names match one of these patterns.
    Matching(Vec<String>),
}

impl Selection {
    /// Returns prefixes that cover the selected names, and do not overlap.
    pub(crate) fn prefixes(&self) -> Vec<&str> {
        let patterns = match self {
            Self::Nothing => return Vec::new(),
            Self::OfReplicas => return vec![""],
            Self::Matching(patterns) => patterns,
        };
        let mut prefixes: Vec<&str> = Vec::new();
        for pattern in patterns {
            let literal = pattern.bytes().take_while(|byte| !b"*#".contains(byte)).count();
            let prefix = pattern[..literal].trim_end_matches('.');
            if !prefixes.iter().any(|shorter| prefix.starts_with(*shorter)) {
                prefixes.retain(|longer| !longer.starts_with(prefix));
                prefixes.push(prefix);
            }
        }
        prefixes
    }

    /// Returns the wire form, with which no name starts.
    pub(crate) fn to_text(&self) -> String {
        match self {
            Self::Nothing => " ".into(),
            Self::OfReplicas => " @".into(),
            Self::Matching(patterns) => format!(" {}", patterns.join(" ")),
        }
    }

    pub(crate) fn from_text(text: &str) -> Result<Self, DecodeError> {
        let patterns = text.split(' ').skip(1);
        match text {
            " " => Ok(Self::Nothing),
            " @" => Ok(Self::OfReplicas),
            _ if patterns.clone().count() > PATTERNS_MAX => Err(DecodeError("too many patterns")),
            _ => Ok(Self::Matching(patterns.map(String::from).collect())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_cover_each_name_once() {
        let selection = Selection::from_text(" a.b.*.set a.# fleet.news a.c").unwrap();
        assert_eq!(selection.prefixes(), ["a", "fleet.news"]);
        for selection in [selection, Selection::Nothing, Selection::OfReplicas] {
            assert_eq!(Selection::from_text(&selection.to_text()), Ok(selection));
        }
        assert!(Selection::from_text(&" a".repeat(PATTERNS_MAX + 1)).is_err());
    }
}
