//! Remembers across restarts which retained values came from the bridge, so that it recognizes a broker's rollback.
//!
//! The file is a journal of [entries](Entry), one per line, after a line that identifies the broker. Without an entry,
//! the broker's value wins and nothing is cleared, so the file is not synced.

use std::collections::{HashMap, HashSet};
use std::fmt::{self, Write as _};
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::PathBuf;

use macula::data_dir::file::replace_unsynced;
use macula_gateway_core::clock;
use macula_gateway_core::hash::hash;

use crate::context::LinkContext;

/// Number of digests in one generation, and of foreign topics at which their table starts over.
pub(super) const ENTRIES_MAX: usize = 65_536;

/// Maximum number of cleared topics, and the time for which one is remembered. Each connection looks them up.
const CLEARED_MAX: usize = 4_096;
const CLEARED_SECS: u64 = 7 * 24 * 60 * 60;

/// Size at which entries are written even if none is urgent.
const UNSAVED_BYTES_MAX: usize = 4_096;

/// Number of obsolete lines that a file may have in addition to one for each entry.
const SLACK_LINES: usize = 1_024;

/// The origin of a bridge's retained values. Topics are stored as their keys.
#[derive(Default)]
pub(super) struct History {
    /// Digests of the values that the broker has accepted, in two generations.
    sent: HashSet<u64>,
    sent_earlier: HashSet<u64>,
    /// The shared topics on which the broker's clients have published.
    foreign: HashSet<u64>,
    /// The topics whose latest change is a clearing message of the bridge.
    cleared: HashMap<u64, Cleared>,
    file: Option<HistoryFile>,
}

#[derive(Clone)]
struct Cleared {
    /// Unix time in seconds.
    at: u64,
    local_topic: String,
}

enum Entry {
    Sent(u64),
    Foreign(u64),
    Cleared(u64, Cleared),
    Replaced(u64),
}

pub(super) struct HistoryFile {
    path: PathBuf,
    header: String,
    /// Number of entries including the unsaved ones, or `None` if the file cannot be appended to.
    lines: Option<usize>,
    unsaved: String,
    is_urgent: bool,
    /// Whether the last write has failed, after which no entry is urgent.
    has_failed: bool,
}

impl History {
    pub(super) fn open(file: Option<HistoryFile>) -> Self {
        let mut history = Self::default();
        let Some(mut file) = file else { return history };
        let bytes = fs::read(&file.path).unwrap_or_default();
        if let Some(text) = String::from_utf8_lossy(&bytes).strip_prefix(&file.header) {
            let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            lines.filter_map(Entry::parse).for_each(|entry| history.apply(entry));
            file.lines = text.ends_with('\n').then(|| text.lines().count());
        }
        history.file = Some(file);
        history
    }

    pub(super) fn has_sent(&self, digest: u64) -> bool {
        self.sent.contains(&digest) || self.sent_earlier.contains(&digest)
    }

    pub(super) fn is_foreign(&self, key: u64) -> bool {
        self.foreign.contains(&key)
    }

    /// Returns the local name of a topic if the bridge has cleared it.
    pub(super) fn cleared_topic(&self, key: u64) -> Option<&str> {
        Some(&self.cleared.get(&key)?.local_topic)
    }

    /// Forgets the topics that were cleared long ago, and returns the keys of the others.
    pub(super) fn cleared_keys(&mut self) -> Vec<u64> {
        let now = clock::unix().as_secs();
        self.cleared.retain(|_, cleared| now.saturating_sub(cleared.at) < CLEARED_SECS);
        self.cleared.keys().copied().collect()
    }

    /// Records a value of the bridge, and returns whether it begins a generation. Unless it `is_shared`, it only matters
    /// once its topic is cleared, so it is saved later.
    pub(super) fn sent(&mut self, digest: u64, is_shared: bool) -> bool {
        let is_new = !self.sent.contains(&digest);
        if is_new {
            self.record(Entry::Sent(digest), is_shared);
        }
        is_new && self.sent.len() == 1
    }

    /// Records another client's message on a shared topic.
    pub(super) fn received(&mut self, key: u64) {
        self.replaced(key);
        if !self.is_foreign(key) {
            self.record(Entry::Foreign(key), true);
        }
    }

    pub(super) fn cleared(&mut self, key: u64, local_topic: &str) {
        if !local_topic.contains('\n') {
            let cleared = Cleared { at: clock::unix().as_secs(), local_topic: local_topic.into() };
            self.record(Entry::Cleared(key, cleared), true);
        }
    }

    /// Records that a topic may have a value again.
    pub(super) fn replaced(&mut self, key: u64) {
        if self.cleared.contains_key(&key) {
            self.record(Entry::Replaced(key), true);
        }
    }

    /// Writes the new entries if they are due.
    pub(super) fn save(&mut self) {
        let Some(mut file) = self.file.take_if(|it| it.is_urgent || it.unsaved.len() >= UNSAVED_BYTES_MAX)
        else {
            return;
        };
        let entries = self.sent.len() + self.sent_earlier.len() + self.foreign.len() + self.cleared.len();
        let result = match file.lines {
            Some(lines) if lines <= 2 * entries + SLACK_LINES => file.append(),
            _ => file.replace(self.entries()),
        };
        file.has_failed = result.is_err();
        if let Err(error) = result {
            tracing::debug!(%error, path = %file.path.display(), "could not write a bridge's history");
            file.lines = None;
        }
        file.unsaved.clear();
        file.is_urgent = false;
        self.file = Some(file);
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        let sent = self.sent_earlier.iter().chain(&self.sent).copied().map(Entry::Sent);
        let foreign = self.foreign.iter().copied().map(Entry::Foreign);
        let cleared = self.cleared.iter().map(|(key, cleared)| Entry::Cleared(*key, cleared.clone()));
        sent.chain(foreign).chain(cleared)
    }

    fn record(&mut self, entry: Entry, is_urgent: bool) {
        if let Some(file) = &mut self.file {
            let _ = writeln!(file.unsaved, "{entry}");
            file.is_urgent |= is_urgent && !file.has_failed;
            file.lines = file.lines.map(|lines| lines + 1);
        }
        self.apply(entry);
    }

    fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Sent(digest) => {
                if self.sent.len() >= ENTRIES_MAX {
                    self.sent_earlier = std::mem::take(&mut self.sent);
                }
                self.sent.insert(digest);
            }
            Entry::Foreign(key) => {
                if self.foreign.len() >= ENTRIES_MAX {
                    self.foreign.clear();
                }
                self.foreign.insert(key);
            }
            Entry::Cleared(key, cleared) => {
                if self.cleared.len() >= CLEARED_MAX
                    && let Some((&oldest, _)) = self.cleared.iter().min_by_key(|(_, cleared)| cleared.at)
                {
                    self.cleared.remove(&oldest);
                }
                self.cleared.insert(key, cleared);
            }
            Entry::Replaced(key) => drop(self.cleared.remove(&key)),
        }
    }
}

impl Drop for History {
    fn drop(&mut self) {
        self.file.iter_mut().for_each(|file| file.is_urgent = !file.unsaved.is_empty());
        self.save();
    }
}

impl HistoryFile {
    /// Returns a bridge's file, which is only valid for the same `broker`, or `None` without a data directory.
    pub(super) fn of(link: &LinkContext, broker: &str) -> Option<Self> {
        let path = link.hub.node.operator().data_dir()?.join("links").join(format!("{}.history", link.name));
        let header = format!("1 {:x}\n", hash(&[broker.as_bytes()]));
        Some(Self { path, header, lines: None, unsaved: String::new(), is_urgent: false, has_failed: false })
    }

    fn append(&self) -> io::Result<()> {
        OpenOptions::new().append(true).open(&self.path)?.write_all(self.unsaved.as_bytes())
    }

    fn replace(&mut self, entries: impl Iterator<Item = Entry>) -> io::Result<()> {
        let mut text = self.header.clone();
        self.lines = Some(entries.map(|entry| writeln!(text, "{entry}")).filter(Result::is_ok).count());
        // Ignore errors: the directory usually exists already, and any other failure also fails the write below.
        let _ = self.path.parent().map(fs::create_dir);
        replace_unsynced(&self.path, text.as_bytes())
    }
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(4, ' ');
        let kind = fields.next()?;
        let key = u64::from_str_radix(fields.next()?, 16).ok()?;
        match kind {
            "s" => Some(Self::Sent(key)),
            "f" => Some(Self::Foreign(key)),
            "c" => {
                let at = fields.next()?.parse().ok()?;
                Some(Self::Cleared(key, Cleared { at, local_topic: fields.next()?.into() }))
            }
            "r" => Some(Self::Replaced(key)),
            _ => None,
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent(digest) => write!(f, "s {digest:x}"),
            Self::Foreign(key) => write!(f, "f {key:x}"),
            Self::Cleared(key, Cleared { at, local_topic }) => write!(f, "c {key:x} {at} {local_topic}"),
            Self::Replaced(key) => write!(f, "r {key:x}"),
        }
    }
}
