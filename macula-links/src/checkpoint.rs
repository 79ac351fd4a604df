//! The file in which a link records how far it has published the peer's messages.
//!
//! An outdated or missing file only causes messages and retained values to be sent again, so it is not synced.

use std::fs;
use std::path::PathBuf;

use macula::data_dir::file::replace_unsynced;
use macula_gateway_core::hash::hash;

use crate::context::LinkContext;

/// A position in the peer's message sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) run: u64,
    /// All messages up to this number have been published.
    pub(crate) number: u64,
}

pub(crate) struct CheckpointFile {
    path: PathBuf,
    /// Hash of the settings that select and rename incoming topics. A checkpoint with a different hash is ignored.
    settings: u64,
}

impl CheckpointFile {
    /// Returns the link's file, or `None` if the node has no data directory or the link receives nothing.
    pub(crate) fn of(link: &LinkContext) -> Option<Self> {
        let LinkContext { hub, realm, name, scope, .. } = link;
        let path = hub.node.operator().data_dir()?.join("links").join(name);
        let patterns: Vec<String> = scope.received.iter().map(ToString::to_string).collect();
        let settings = format!("{realm} {} {}", scope.prefix_here, patterns.join(" "));
        (!patterns.is_empty()).then(|| Self { path, settings: hash(&[settings.as_bytes()]) })
    }

    /// Returns the file of a bridge, whose checkpoint is only valid for the same `settings`.
    pub(crate) fn with_settings(link: &LinkContext, settings: &str) -> Option<Self> {
        let path = link.hub.node.operator().data_dir()?.join("links").join(&link.name);
        Some(Self { path, settings: hash(&[settings.as_bytes()]) })
    }

    pub(crate) fn read(&self) -> Option<Checkpoint> {
        let text = fs::read_to_string(&self.path).ok()?;
        let mut fields = text.strip_suffix('\n')?.split(' ').map(|field| field.parse::<u64>().ok());
        let settings = fields.next()??;
        let run = fields.next()??;
        let number = fields.next()??;
        (settings == self.settings).then_some(Checkpoint { run, number })
    }

    pub(crate) fn write(&self, Checkpoint { run, number }: Checkpoint) {
        // Ignore errors: the directory usually exists already, and any other failure also fails the write below.
        let _ = self.path.parent().map(fs::create_dir);
        let text = format!("{} {run} {number}\n", self.settings);
        if let Err(error) = replace_unsynced(&self.path, text.as_bytes()) {
            tracing::debug!(%error, path = %self.path.display(), "could not write a link's checkpoint");
        }
    }

    pub(crate) fn delete(self) {
        let _ = fs::remove_file(self.path);
    }
}
