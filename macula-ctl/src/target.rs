//! Reports the node that a command is about to change.

use macula_console::selection::{Selected, SelectionError};

use crate::error::CliError;
use crate::output;

/// Prints the target of a change on stderr, with a warning if another node may have been meant.
pub(crate) fn announce(kind: &str, node: &Selected) {
    output::say(&format!("target {kind}: {node}"));
    warn_if_doubtful(node);
}

/// Prints a warning on stderr if another node may have been meant.
pub(crate) fn warn_if_doubtful(node: &Selected) {
    for name in &node.similar_names {
        output::say(&format!("warning: the name of another node, `{name}`, differs only in letter case"));
    }
    if let Some(text) = &node.short_prefix {
        output::say(&format!(
            "warning: no node has the name `{text}`, so it was taken for the start of an id"
        ));
    }
}

impl From<SelectionError> for CliError {
    fn from(error: SelectionError) -> Self {
        Self::usage(error.to_string(), "`macula_ctl sites` lists ids and names")
    }
}
