//! The sites' shares of a log.

use macula_proto::UnixMillis;
use macula_transport::Transport;

use crate::group::api::election::REQUEST_TIMEOUT;
use crate::group::api::log::Log;
use crate::group::error::{CoordinationError, Result};
use crate::group::session::query::Query;
use crate::objects::{Answer, Ended, LogInfo, QueueOperation, Refusal};
use crate::{LogStore, SiteShare};

/// The content of a log, by age and by site.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogUsage {
    /// The log's bounds and limits.
    pub log: LogInfo,
    /// Time at which the oldest entry was appended, if there is one.
    pub oldest: Option<UnixMillis>,
    /// The levels of a topic that precede the name of its site, if the log is shared by site.
    pub prefix: Option<String>,
    /// The sites that have entries in such a log, sorted by name.
    pub sites: Vec<SiteShare>,
}

impl<T: Transport, S: LogStore> Log<T, S> {
    /// Fetches the age of the log's entries, and each site's part.
    ///
    /// # Errors
    /// [`Refusal::LogUnknown`] if the log does not exist. Another [`CoordinationError`] if the group does not respond.
    pub async fn usage(&self) -> Result<LogUsage> {
        let mut seen = self.client.requester.query(Query::Usage(self.name.clone()), REQUEST_TIMEOUT).await?;
        let log = seen.logs.pop().ok_or(Refusal::LogUnknown)?;
        let oldest = seen.entries.first().map(|entry| entry.stamp);
        Ok(LogUsage { log, oldest, prefix: seen.share_prefix, sites: seen.sites })
    }

    /// Divides the log's size limit among the sites whose topics follow `prefix`. See [`QueueOperation::ShareBySite`].
    ///
    /// # Errors
    /// [`Refusal::Version`] while a member of the group runs a release without shares. Otherwise as for [`usage`](Self::usage).
    pub async fn share_by_site(&self, prefix: &str) -> Result<()> {
        // A missing log must not raise the group's version.
        self.usage().await?;
        self.operate(QueueOperation::ShareBySite { prefix: prefix.to_owned() }).await.map(drop)
    }

    /// Deletes a site's entries.
    ///
    /// # Errors
    /// [`CoordinationError::Unwilling`] unless the log is shared by site. Otherwise as for [`usage`](Self::usage).
    pub async fn delete_site(&self, site: &str) -> Result<()> {
        self.client.agent.prepare_log_query().await;
        let deletion = QueueOperation::DeleteSite { site: site.to_owned() };
        if self.usage().await?.prefix.is_some() && self.operate(deletion).await? == Answer::Ended(Ended::Held)
        {
            return Ok(());
        }
        let log = &self.name;
        Err(CoordinationError::Unwilling(format!(
            "log {log} is not shared by site: run `macula_ctl log share {log}` first"
        )))
    }
}
