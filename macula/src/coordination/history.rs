//! Reads a captured log by topic and time, and manages its sites' shares.

use std::ops::Range;
use std::time::Duration;

use macula_platform::node;
use macula_proto::{UnixMillis, spelling};
use macula_pubsub::Pattern;
use tokio::time::Instant;

use super::{CoordinationError, HistoryPage, Log, LogOffset, LogUsage};
use crate::node::wiring::renames::renamed_sites;
use crate::{Answer, Error, Node};

/// Size of the entries at which a page ends.
const PAGE_BYTES: usize = 512 * 1024;

/// Time after which a search returns what it has found.
const PAGE_DURATION: Duration = Duration::from_secs(2);

/// The messages that [`Log::history`] returns.
#[derive(Clone, Debug)]
pub struct HistoryQuery {
    pattern: Pattern,
    times: Range<UnixMillis>,
    page_entries: usize,
}

impl HistoryQuery {
    /// Selects the messages of all times whose topics match `pattern`.
    ///
    /// # Errors
    /// [`Error::Pattern`] if the pattern is invalid.
    pub fn new(pattern: &str) -> Result<Self, Error> {
        Ok(Self {
            pattern: pattern.parse()?,
            times: UnixMillis(0)..UnixMillis(u64::MAX),
            page_entries: 1_000,
        })
    }

    /// Omits the messages that were published before `time`.
    #[must_use]
    pub const fn since(mut self, time: UnixMillis) -> Self {
        self.times.start = time;
        self
    }

    /// Omits the messages that were published at `time` or later.
    #[must_use]
    pub const fn until(mut self, time: UnixMillis) -> Self {
        self.times.end = time;
        self
    }

    /// Sets the maximum number of entries on a page, which is 1,000 by default and at least 1.
    #[must_use]
    pub fn page_entries(mut self, entries: usize) -> Self {
        self.page_entries = entries.max(1);
        self
    }
}

/// History.
impl Log {
    /// Returns a page of the [captured](Self::capture) messages that `query` selects, starting at the offset `from`.
    ///
    /// The group's leader searches an index of the times of publication, and sends only the matches. They are in the
    /// order of their arrival, so a site's backlog follows newer messages of other sites. A pattern with the prefix of a
    /// [renamed](crate::mesh::Mesh::rename_site) site also finds the messages that were recorded under its earlier names.
    ///
    /// ```no_run
    /// # async fn example(log: macula::Log, midnight: macula::pubsub::UnixMillis) -> Result<(), macula::Error> {
    /// use macula::coordination::{HistoryQuery, LogEntry, LogOffset};
    ///
    /// let today = HistoryQuery::new("meter.*")?.since(midnight);
    /// let mut from = LogOffset(0);
    /// loop {
    ///     let page = log.history(&today, from).await?;
    ///     for message in page.entries.iter().filter_map(LogEntry::message) {
    ///         println!("{:?} {}", message.time, message.topic);
    ///     }
    ///     if page.next >= page.end {
    ///         return Ok(());
    ///     }
    ///     from = page.next;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Coordination`] if the log does not exist, or the group does not respond.
    pub fn history(&self, query: &HistoryQuery, from: LogOffset) -> Answer<HistoryPage> {
        let log = self.inner.clone();
        let HistoryQuery { pattern, times, page_entries } = query.clone();
        let earlier = earlier_patterns(&self.node, pattern.as_str());
        self.node.on_node(async move {
            let started = Instant::now();
            let mut page = search(&log, &pattern, &earlier, &times, from).await?;
            let has_room = |page: &HistoryPage| {
                let bytes: usize = page.entries.iter().map(|entry| entry.entry.len()).sum();
                page.entries.len() < page_entries && bytes < PAGE_BYTES
            };
            while page.next < page.end && has_room(&page) && started.elapsed() < PAGE_DURATION {
                // On the leader, a search runs on the node's thread.
                tokio::task::yield_now().await;
                let more = search(&log, &pattern, &earlier, &times, page.next).await?;
                if more.first > page.next {
                    // The next page shows the caller that entries were deleted.
                    break;
                }
                page.entries.extend(more.entries);
                page.next = more.next;
                page.end = more.end;
            }
            page.next = page.entries.get(page_entries).map_or(page.next, |omitted| omitted.offset);
            page.entries.truncate(page_entries);
            Ok(page)
        })
    }

    /// Returns the age of the log's entries, and each site's part if the log is [shared by site](Self::share_by_site).
    ///
    /// # Errors
    /// As for [`history`](Self::history).
    pub fn usage(&self) -> Answer<LogUsage> {
        let log = self.inner.clone();
        self.node.on_node(async move { Ok(log.usage().await?) })
    }

    /// Compresses the log, and makes the largest sites lose their oldest entries first when it exceeds its size limit. An entry's site
    /// is the level of its topic that follows `scope.prefix`. This is permanent, and members of release 0.4.0 cannot read the result.
    ///
    /// # Errors
    /// [`Error::Coordination`] if a member runs such a release, or this node's upgrade is on hold. Also as for [`history`](Self::history).
    pub fn share_by_site(&self) -> Answer<()> {
        let log = self.inner.clone();
        let prefix = spelling::canonical(&self.node.operator().config().scope.prefix).into_owned();
        let is_held = self.node.operator().data_dir().is_some_and(macula_files::upgrade::is_held);
        self.node.on_node(async move {
            if is_held {
                let why =
                    "this would prevent a downgrade: delete `upgrade.hold` from the data directory first";
                return Err(CoordinationError::Unwilling(why.into()).into());
            }
            Ok(log.share_by_site(&prefix).await?)
        })
    }

    /// Deletes a site's entries from a log that is [shared by site](Self::share_by_site), also those under its earlier names.
    ///
    /// # Errors
    /// [`Error::Coordination`] if the log is not shared. Also as for [`history`](Self::history).
    pub fn delete_site(&self, site: &str) -> Answer<()> {
        let log = self.inner.clone();
        let mut current = format!("{}.", spelling::canonical(&self.node.operator().config().scope.prefix));
        spelling::push_level(site, &mut current);
        current.push_str(".#");
        let earlier = earlier_patterns(&self.node, &current);
        self.node.on_node(async move {
            for site in earlier.iter().chain([&current]).filter_map(|pattern| pattern.rsplit('.').nth(1)) {
                log.delete_site(site).await?;
            }
            Ok(())
        })
    }
}

/// Returns the logs that `node` captures into, each with its pattern, and the number of appends to them.
pub fn captures(node: &Node) -> (Vec<(Log, String)>, u64) {
    let (targets, appends) = node.inner.groups.captures.list();
    let logs = targets
        .into_iter()
        .filter_map(|(it, pattern)| Some((node.log_in(it.realm, it.log.as_str()).ok()?, pattern)));
    (logs.collect(), appends)
}

/// Returns `pattern` under the earlier names of the site whose prefix it has.
fn earlier_patterns(node: &Node, pattern: &str) -> Vec<String> {
    for site in renamed_sites(&node.operator().config(), &node.inner.trust_store) {
        if let [current, earlier @ ..] = &site.prefixes[..]
            && let Some(rest) = pattern.strip_prefix(current.as_str()).filter(|rest| rest.starts_with('.'))
        {
            return earlier.iter().map(|prefix| format!("{prefix}{rest}")).collect();
        }
    }
    Vec::new()
}

/// Returns the matches of all patterns, up to the offset that each of their searches has reached.
async fn search(
    log: &node::Log,
    pattern: &Pattern,
    earlier: &[String],
    times: &Range<UnixMillis>,
    from: LogOffset,
) -> Result<HistoryPage, Error> {
    let mut page = log.search(pattern.as_str(), times.clone(), from).await?;
    for pattern in earlier {
        let other = log.search(pattern, times.clone(), from).await?;
        page.first = page.first.max(other.first);
        page.next = page.next.min(other.next);
        page.end = page.end.min(other.end);
        page.entries.extend(other.entries);
        page.entries.retain(|entry| entry.offset < page.next);
        macula_proto::sort::by_key(&mut page.entries, |entry| entry.offset);
    }
    Ok(page)
}
