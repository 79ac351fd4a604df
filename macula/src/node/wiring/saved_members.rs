//! Saves the member list, so that it need not cross an uplink after a restart.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use macula_files::{load_or_quarantine, replace_own};
use macula_membership::{Membership as _, Swim};
use macula_transport::AnyTransport;
use macula_transport::tasks::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::data_dir::DataDir;
use crate::node::core::Core;

/// Interval between writes of a changing list.
const SAVE_INTERVAL: Duration = Duration::from_mins(10);

/// The same after a private node's first write, since other sites must not wear out its disk.
const PRIVATE_SAVE_INTERVAL: Duration = Duration::from_hours(24);

const FILE_BYTES_MAX: u64 = 64 << 20;

pub(crate) struct SavedMembers {
    swim: Swim<AnyTransport>,
    file: PathBuf,
}

impl SavedMembers {
    /// Passes the list of the previous run to the membership. Blocks on disk I/O.
    pub(crate) fn open(core: &Core, data: Option<&DataDir>) -> Option<Self> {
        let swim = core.membership.as_swim()?.clone();
        let file = data?.members_file();
        let read = |bytes: &[u8]| Ok::<_, Infallible>(bytes.to_vec());
        swim.import_members(
            load_or_quarantine(&file, "the member list", FILE_BYTES_MAX, read).unwrap_or_default(),
        );
        Some(Self { swim, file })
    }

    /// Saves the list periodically, and once more when `stop` is cancelled.
    pub(crate) async fn run(&self, stop: &CancellationToken) {
        let mut interval = SAVE_INTERVAL;
        while stop.run_until_cancelled(sleep(interval)).await.is_some() {
            self.save().await;
            let is_private = self.swim.local().network().is_some_and(|it| it.is_private());
            interval = if is_private { PRIVATE_SAVE_INTERVAL } else { SAVE_INTERVAL };
        }
        self.save().await;
    }

    async fn save(&self) {
        let Some(content) = self.swim.export_members() else { return };
        let file = self.file.clone();
        let write = move || {
            let is_unchanged = std::fs::read(&file).is_ok_and(|saved| saved == content);
            if is_unchanged { Ok(()) } else { replace_own(&file, &content) }
        };
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::debug!(%error, "could not save the member list");
        }
    }
}
