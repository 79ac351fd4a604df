//! A server's knowledge of one board's sessions. A sans-IO state machine.

use macula::gateway::SessionHandover;
use serde::{Deserialize, Serialize};

use super::message::{SessionCopy, SessionList, SessionVersion, WantedSessions};

/// Maximum total size of one board's copies.
const BOARD_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BoardRecord {
    /// The identifier of the process that has sent the last list, or `None` if there was none.
    pub(super) instance: Option<u64>,
    list_number: u64,
    /// Whether the board has accepted no message since that list.
    pub(super) is_final: bool,
    includes_private: bool,
    /// Number of messages in the sessions that are not in `sessions`.
    unlisted: u64,
    pub(super) sessions: Vec<SessionRecord>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    pub(super) listed: SessionVersion,
    pub(super) stored: Option<StoredCopy>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoredCopy {
    pub(super) copy: SessionCopy,
    /// The hash of the file's content, which is also part of its name.
    pub(super) checksum: u64,
    pub(super) bytes: u64,
    pub(super) stored_at_ms: u64,
    /// The id of the board that has imported it, or empty.
    pub(super) delivered_to: String,
}

impl BoardRecord {
    /// Applies a list from the process `instance`. Unless the sessions `are_wanted`, only their total is kept.
    pub(super) fn on_list(
        &mut self,
        instance: u64,
        list: SessionList,
        are_wanted: bool,
    ) -> Result<(), String> {
        if self.instance == Some(instance) && list.number < self.list_number {
            return Err("the list is outdated".into());
        }
        let mut earlier = std::mem::take(&mut self.sessions);
        for listed in list.sessions {
            let known = earlier.iter_mut().find(|it| it.listed.key == listed.key);
            // Once the client has taken a message, the copy would repeat it without those that have followed.
            let is_prefix =
                |it: &StoredCopy| it.copy.version.messages == 0 || it.copy.version.oldest == listed.oldest;
            self.sessions.push(SessionRecord {
                listed,
                stored: known.and_then(|it| it.stored.take()).filter(is_prefix),
            });
        }
        self.instance = Some(instance);
        self.list_number = list.number;
        self.is_final = list.is_final;
        self.unlisted = list.unlisted;
        if !are_wanted {
            self.discard_copies();
        }
        Ok(())
    }

    pub(super) fn wanted(&self) -> WantedSessions {
        let mut wanted = WantedSessions {
            keys: Vec::new(),
            complete: Vec::new(),
            includes_private: self.includes_private,
        };
        for SessionRecord { listed, stored } in &self.sessions {
            match stored.as_ref().map(|stored| stored.copy).filter(|copy| copy.version.hash == listed.hash) {
                Some(copy) if copy.private > 0 && self.includes_private => wanted.keys.push(listed.key),
                Some(copy) if copy.messages >= listed.messages => wanted.complete.push(listed.key),
                Some(_) => {}
                None => wanted.keys.push(listed.key),
            }
        }
        wanted
    }

    /// Records the copy of a listed session, which may be newer than the list.
    pub(super) fn on_copy(&mut self, stored: StoredCopy) -> Result<(), String> {
        let version = stored.copy.version;
        let others = self.sessions.iter().filter(|it| it.listed.key != version.key);
        let bytes: u64 = others.filter_map(|it| it.stored.as_ref()).map(|it| it.bytes).sum();
        if bytes + stored.bytes > BOARD_BYTES_MAX {
            return Err("the server has no room for further sessions of this board".into());
        }
        let session = self.sessions.iter_mut().find(|it| it.listed.key == version.key);
        let session = session.ok_or("the session is not listed")?;
        session.listed = SessionVersion { is_replicated: session.listed.is_replicated, ..version };
        session.stored = Some(stored);
        Ok(())
    }

    /// Makes later copies include the messages on topics that do not leave the site.
    pub(super) const fn include_private(&mut self) {
        self.includes_private = true;
    }

    /// Forgets everything but the number of waiting messages, because the board is not being replaced.
    pub(super) fn discard_copies(&mut self) {
        self.sessions.iter_mut().for_each(|session| session.stored = None);
        self.unlisted = self.summary().map_or(0, |summary| summary.missing_messages);
        self.sessions.clear();
        self.includes_private = false;
    }

    pub(super) const fn has_copies(&self) -> bool {
        !self.sessions.is_empty() || self.includes_private
    }

    /// Counts the stored and the missing messages, unless the board has never sent a list.
    pub(super) fn summary(&self) -> Option<SessionHandover> {
        self.instance?;
        let mut summary = SessionHandover::default();
        summary.is_final = self.is_final;
        summary.missing_messages = self.unlisted;
        for SessionRecord { listed, stored } in &self.sessions {
            let (copied, private) = stored.as_ref().map_or((0, 0), |it| (it.copy.messages, it.copy.private));
            let missing = if listed.is_replicated { 0 } else { listed.messages.saturating_sub(copied) };
            summary.stored_messages = summary.stored_messages.saturating_add(copied);
            summary.missing_messages = summary.missing_messages.saturating_add(missing);
            summary.private_messages = summary.private_messages.saturating_add(private.min(missing));
        }
        Some(summary)
    }
}

#[cfg(test)]
#[path = "records_test.rs"]
mod tests;
