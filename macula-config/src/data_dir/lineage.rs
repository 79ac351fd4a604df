//! Records on a site's card the machines on which it has run, so that a server can tell the original from a clone.
//!
//! The id of an epoch follows from its predecessor and its machine. A start that cannot write the file therefore has the same
//! id as the next one.

use macula_files::replace_own;
use macula_files::sys::file_generation;
use macula_transport::{Board, Claims, Identity};
use macula_trust::policy::certified_scope;
use macula_trust::succession::{board_digest, epoch_id};
use serde::{Deserialize, Serialize};

use super::restore_record::is_new_restore;
use crate::data_dir::DataDir;
use crate::{Config, Machine, NameSource};

pub const FILE: &str = "board.json";

/// The content of [`FILE`], which describes the current epoch.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Card {
    lineage: Vec<u64>,
    hardware: u64,
    hardware_ids: Vec<String>,
    /// The [generation](file_generation) of the key file, which reveals a copy on any hardware.
    generation: Option<u64>,
    host_name: Option<String>,
}

/// Begins a new epoch if the machine has changed, and returns the board for the node's hello. Blocks on disk I/O.
pub fn advance(config: &Config, data: &DataDir, identity: &Identity, simulated: Option<&Machine>) -> Board {
    let mut board = Board::default();
    let is_site =
        identity.chain().first().and_then(Claims::of).is_some_and(|it| certified_scope(&it.roles).is_some());
    // A restored node is meant to take over as soon as the original is off.
    if !is_site || is_new_restore(data) {
        return board;
    }
    let path = data.path().join(FILE);
    let mut card: Card =
        std::fs::read(&path).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
    let has_changed = match simulated {
        Some(machine) => card.observe(machine.clone(), None),
        None => card.observe(Machine::read(), file_generation(&data.key_file())),
    };
    if has_changed
        && let Err(error) =
            serde_json::to_vec(&card).map_err(Into::into).and_then(|json| replace_own(&path, &json))
    {
        tracing::warn!(%error, "could not record this board's hardware, so a clone of its card may go unnoticed");
    }
    board.lineage = card.lineage;
    board.hardware = card.hardware;
    board.host_name =
        card.host_name.filter(|_| config.scope.name_from == NameSource::Hostname).unwrap_or_default();
    board
}

impl Card {
    /// Returns whether a new epoch has begun.
    fn observe(&mut self, mut machine: Machine, generation: Option<u64>) -> bool {
        // Adapters come and go, so one in common is enough.
        let has_same_ids = self.hardware_ids.is_empty()
            || machine.hardware_ids.is_empty()
            || machine.hardware_ids.iter().any(|id| self.hardware_ids.contains(id));
        let is_copied = self.generation.zip(generation).is_some_and(|(before, now)| before != now);
        let is_same_hardware = !self.lineage.is_empty() && has_same_ids && !is_copied;
        if is_same_hardware && machine.host_name == self.host_name {
            return false;
        }
        if !is_same_hardware {
            macula_proto::sort::by(&mut machine.hardware_ids, Ord::cmp);
            self.hardware =
                board_digest(&format!("{} {}", machine.hardware_ids.join(" "), generation.unwrap_or(0)));
            self.hardware_ids = machine.hardware_ids;
            self.generation = generation;
        }
        self.host_name = machine.host_name;
        let previous = self.lineage.last().copied().unwrap_or(0);
        let host_name = self.host_name.as_deref().unwrap_or_default();
        self.lineage.push(epoch_id(previous, self.hardware, host_name));
        self.lineage.drain(..self.lineage.len().saturating_sub(Board::EPOCHS_MAX));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_lasts_until_the_hardware_or_the_host_name_changes() {
        let mut card = Card::default();
        let mut start = |host_name, ids: &[&str], generation| {
            let mut machine = Machine::new(host_name, "");
            machine.hardware_ids = ids.iter().map(ToString::to_string).collect();
            let hardware = card.hardware;
            (card.observe(machine, generation), card.hardware != hardware)
        };
        assert_eq!(start("van", &["eth"], Some(1)), (true, true));
        assert_eq!(start("van", &["modem", "eth"], Some(1)), (false, false));
        assert_eq!(start("van", &[], None), (false, false));
        assert_eq!(start("truck", &["eth"], Some(1)), (true, false));
        assert_eq!(start("truck", &["other"], Some(1)), (true, true));
        assert_eq!(start("truck", &["other"], Some(2)), (true, true));
        assert_eq!(card.lineage.len(), 4);
    }
}
