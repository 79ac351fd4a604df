//! Saves and restores a plugin's state together with its progress, as a sequence of records.

use bytes::Bytes;
use macula::coordination::FencingToken;
use macula::plugin::{LogLevel, PluginSpec};
use prost::Message as _;

use super::journal::{FileJournal, ReplicatedJournal};
use super::progress::{Progress, SavedSpan};
use super::{Failure, Plugin, group_object_name};
use crate::sandbox::{GuestState, StateChange};

/// The changes of one step, or a snapshot that replaces all earlier records.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Record {
    #[prost(bool, tag = "1")]
    is_snapshot: bool,
    #[prost(message, repeated, tag = "2")]
    state: Vec<StateChange>,
    #[prost(message, repeated, tag = "3")]
    spans: Vec<SavedSpan>,
}

pub(super) struct Checkpoint {
    pub(super) progress: Progress,
    journal: Journal,
    /// Whether the last record may have been lost.
    has_failed: bool,
}

enum Journal {
    File(FileJournal),
    /// The journal of a plugin that moves between nodes.
    Replicated(Box<ReplicatedJournal>),
}

impl Checkpoint {
    /// Reads a local journal. A replicated one is read when this node [takes over](Self::take_over).
    pub(super) fn open(plugin: &Plugin, spec: &PluginSpec) -> Result<(Self, GuestState), Failure> {
        let name = &plugin.monitor.name;
        let (journal, records) = if spec.single {
            let log = plugin.node.log(&group_object_name(name, plugin.incarnation))?;
            (Journal::Replicated(Box::new(ReplicatedJournal::new(log))), Vec::new())
        } else {
            let (journal, content) = FileJournal::open(plugin.storage.journal_path(name))?;
            if content.ignored_bytes > 0 {
                let text = format!(
                    "ignored {} torn or damaged bytes at the end of the saved state",
                    content.ignored_bytes
                );
                plugin.monitor.log(LogLevel::Warning, text);
            }
            (Journal::File(journal), content.records)
        };
        let mut checkpoint = Self { progress: Progress::default(), journal, has_failed: false };
        let state = checkpoint.restore(records);
        Ok((checkpoint, state))
    }

    /// Returns the record that saves the changes since the last one, if there are any.
    pub(super) fn next_record(&mut self, state: &mut GuestState) -> Option<Record> {
        let record =
            Record { is_snapshot: false, state: state.take_changes(), spans: self.progress.take_changes() };
        if record == Record::default() && !self.has_failed {
            return None;
        }
        let needs_snapshot = match &self.journal {
            Journal::File(journal) => journal.needs_snapshot(),
            Journal::Replicated(journal) => journal.needs_snapshot(),
        };
        if needs_snapshot || self.has_failed {
            return Some(Record {
                is_snapshot: true,
                state: state.snapshot(),
                spans: self.progress.snapshot(),
            });
        }
        Some(record)
    }

    /// Returns once the record is on disk.
    pub(super) async fn append(&mut self, record: Record) -> Result<(), Failure> {
        let encoded = record.encode_to_vec();
        self.has_failed = true;
        match &mut self.journal {
            Journal::File(journal) => journal.append(&encoded, record.is_snapshot)?,
            Journal::Replicated(journal) => journal.append(encoded.into(), record.is_snapshot).await?,
        }
        self.has_failed = false;
        Ok(())
    }

    /// Fences off the previous leader, and returns the state that it has left.
    pub(super) async fn take_over(&mut self, token: FencingToken) -> Result<GuestState, Failure> {
        let Journal::Replicated(journal) = &mut self.journal else { return Ok(GuestState::default()) };
        let records = journal.take_over(token).await?;
        self.progress = Progress::default();
        Ok(self.restore(records))
    }

    /// Adds the leader's latest progress.
    pub(super) async fn catch_up(&mut self) -> Result<(), Failure> {
        if let Journal::Replicated(journal) = &mut self.journal {
            let records = journal.read_new().await?;
            self.restore(records);
        }
        Ok(())
    }

    /// Applies the records' progress, and returns the state that they describe.
    fn restore(&mut self, records: Vec<Bytes>) -> GuestState {
        let mut state = GuestState::default();
        for record in records.into_iter().filter_map(|record| Record::decode(record).ok()) {
            if record.is_snapshot {
                state = GuestState::default();
                self.progress = Progress::default();
            }
            state.restore(&record.state);
            self.progress.restore(&record.spans);
        }
        state
    }
}
