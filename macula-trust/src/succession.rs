//! Decides which of the boards that have a site's key is the site. Performs no I/O.
//!
//! | A board appears | It is |
//! |---|---|
//! | while the site's board responds | a clone, and stays refused while that board is off |
//! | on other hardware and under a host name that the site's board has not taken, if sites are named after theirs | a clone |
//! | otherwise, on other hardware | the site's card, which has moved, unless the site's board connects within `MOVE_DELAY` |
//! | again after its card had moved | the original, and its successors are clones |

use std::net::IpAddr;
use std::time::Duration;

use macula_proto::{Key, Realm, Timestamp, UnixMillis};
use macula_transport::{Board, BoardVerdict};
use serde::{Deserialize, Serialize};

/// Maximum number of a site's boards, and of its clones, that are remembered. The oldest is forgotten.
const BOARDS_MAX: usize = 32;

/// Time for which a clone is reported after its last attempt. A running one tries at least once a minute.
const REPORTED_FOR: Duration = Duration::from_mins(3);

/// Time for which a moved card is refused. Its original may only have lost its connection, or this node may have just started.
const MOVE_DELAY: Duration = Duration::from_secs(15);

/// A board that has a site's key, but is not the site's board.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClonedBoard {
    /// Its host name, if sites are named after theirs.
    pub host_name: Option<String>,
    /// The source of its last direct connection.
    pub address: Option<IpAddr>,
    /// The time at which it was last refused or replaced.
    pub last_seen: UnixMillis,
    /// The start and end of the period in which it was taken for the site, and had the site's readings and commands.
    pub served: Option<(UnixMillis, UnixMillis)>,
}

/// A change that the caller has to save and report.
#[derive(Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Change {
    /// The site's board is new to this node, or has another host name.
    Recorded,
    Moved,
    Cloned(ClonedBoard),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Succession {
    /// The epochs in which the card was the site, in their order. The last is the site's board.
    boards: Vec<Epoch>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    clones: Vec<Epoch>,
    /// The first attempt of a card that seems to have moved.
    #[serde(skip)]
    moving_since: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Epoch {
    /// `None` for a second process that cannot be told from the site's board.
    id: Option<u64>,
    /// `None` for an epoch that is only known from a lineage.
    hardware: Option<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    host_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<IpAddr>,
    /// The time of a board's first admission, or of a clone's last attempt.
    at_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    served_ms: Option<(u64, u64)>,
    /// A clone's last attempt since this node's start, by a clock that cannot be set.
    #[serde(skip)]
    attempted: Option<Timestamp>,
}

impl Succession {
    pub const fn is_empty(&self) -> bool {
        self.boards.is_empty() && self.clones.is_empty()
    }

    /// Decides about a board. `rival` is another one with the key, which is connected and responds.
    pub fn judge(
        &mut self,
        board: &Board,
        address: Option<IpAddr>,
        rival: Option<&Board>,
        now: Timestamp,
        date: UnixMillis,
    ) -> (BoardVerdict, Option<Change>) {
        let moving_since = self.moving_since.take();
        let host_name = board.host_name.clone();
        let arrived = Epoch {
            id: board.epoch(),
            hardware: Some(board.hardware),
            host_name,
            address,
            at_ms: date.0,
            served_ms: None,
            attempted: Some(now),
        };
        if arrived.id.is_none() && self.is_clones_address(address) {
            self.moving_since = moving_since;
            return (BoardVerdict::Refuse, None);
        }
        if arrived.id.is_none() || rival.is_some_and(|rival| rival.epoch() == arrived.id) {
            let change = rival.and_then(|_| self.note_clone(Epoch { id: None, ..arrived }));
            return (BoardVerdict::Undecided, change);
        }
        let is_in = |epochs: &[Epoch], id: u64| epochs.iter().position(|epoch| epoch.id == Some(id));
        let newest_known = board
            .lineage
            .iter()
            .rev()
            .copied()
            .find(|id| is_in(&self.boards, *id).or(is_in(&self.clones, *id)).is_some());
        if newest_known.is_some_and(|id| is_in(&self.clones, id).is_some()) {
            self.moving_since = moving_since;
            return (BoardVerdict::Refuse, self.note_clone(arrived));
        }
        let source = newest_known.and_then(|id| is_in(&self.boards, id));
        let is_same_machine = |at: &usize| {
            let known = &self.boards[*at];
            // Of two machines that are on, a new epoch is the clone's even if their hardware looks the same.
            known.id == arrived.id
                || known.hardware == arrived.hardware && (rival.is_none() || at + 1 < self.boards.len())
        };
        if let Some(at) = source.filter(is_same_machine) {
            return (BoardVerdict::Admit, self.return_to(at, arrived, rival));
        }
        let is_renamed = source.is_some_and(|at| self.has_foreign_host_name(board, &self.boards[at]));
        if rival.is_some_and(|rival| rival.epoch().is_some()) || is_renamed {
            return (BoardVerdict::Refuse, self.note_clone(arrived));
        }
        if rival.is_some() {
            // The connected board has an earlier release or was restored, and may be the rightful one.
            return (BoardVerdict::Undecided, self.note_clone(Epoch { id: None, ..arrived }));
        }
        let change = if self.boards.is_empty() { Change::Recorded } else { Change::Moved };
        let moving_since = moving_since.unwrap_or(now);
        if change == Change::Moved && now.since(moving_since) < MOVE_DELAY {
            self.moving_since = Some(moving_since);
            return (BoardVerdict::Defer, None);
        }
        // A board from which this one was copied may yet return.
        for id in board.lineage.iter().copied().filter(|id| Some(*id) != arrived.id) {
            if is_in(&self.boards, id).is_none() && is_in(&self.clones, id).is_none() {
                push(&mut self.boards, Epoch { id: Some(id), at_ms: date.0, ..Epoch::default() });
            }
        }
        push(&mut self.boards, arrived);
        (BoardVerdict::Admit, Some(change))
    }

    /// Returns whether only a known clone has used `address`, which is all that identifies a board of an earlier release.
    fn is_clones_address(&self, address: Option<IpAddr>) -> bool {
        let has_used = |epoch: &Epoch| epoch.id.is_some() && epoch.address == address;
        address.is_some() && self.clones.iter().any(has_used) && !self.boards.iter().any(has_used)
    }

    /// Returns whether a board that descends from `source` has a host name which the site's own board has not taken.
    fn has_foreign_host_name(&self, board: &Board, source: &Epoch) -> bool {
        let name = &board.host_name;
        let is_known = |epoch: &Epoch| epoch.host_name == *name;
        // This node may have missed the change, because it was out of reach or has been restored.
        let was_taken_before_the_move = source
            .id
            .zip(source.hardware)
            .is_some_and(|(id, hardware)| board.lineage.contains(&epoch_id(id, hardware, name)));
        !(name.is_empty()
            || source.host_name.is_empty()
            || is_known(source)
            || self.boards.last().is_some_and(is_known)
            || was_taken_before_the_move)
    }

    /// Returns the clones that have lately tried to connect.
    pub fn active_clones(&self, now: Timestamp) -> Vec<ClonedBoard> {
        self.clones.iter().filter(|clone| clone.is_active(now)).map(Epoch::describe).collect()
    }

    /// Makes the only active clone the site's board, and the earlier boards its clones.
    pub fn adopt(&mut self, now: Timestamp) -> Result<ClonedBoard, &'static str> {
        let mut active =
            self.clones.iter().enumerate().filter(|(_, it)| it.id.is_some() && it.is_active(now));
        let (at, _) =
            active.next().ok_or("none has tried to connect to this node in the last three minutes")?;
        if active.next().is_some() {
            return Err("there are several, so switch off the others and wait for three minutes");
        }
        let adopted = self.clones.remove(at);
        let described = adopted.describe();
        for earlier in std::mem::take(&mut self.boards) {
            push(&mut self.clones, Epoch { attempted: None, ..earlier });
        }
        self.boards.push(Epoch { served_ms: None, ..adopted });
        Ok(described)
    }

    /// Admits the machine of the epoch at `at`. Any other that has been the site since then is a clone.
    fn return_to(&mut self, at: usize, arrived: Epoch, rival: Option<&Board>) -> Option<Change> {
        let mut change = None;
        for later in self.boards.split_off(at + 1) {
            change = change.or(Some(Change::Recorded));
            // On the same hardware, a later epoch was merely undone by an earlier image of the card.
            if later.hardware != arrived.hardware || rival.is_some_and(|rival| rival.epoch() == later.id) {
                let clone = Epoch {
                    at_ms: arrived.at_ms,
                    attempted: arrived.attempted,
                    served_ms: Some((later.at_ms, arrived.at_ms)),
                    ..later
                };
                // Of several epochs, only the last can still be running.
                if let Some(previous) =
                    self.clones.last_mut().filter(|_| matches!(change, Some(Change::Cloned(_))))
                {
                    previous.attempted = None;
                }
                change = Some(Change::Cloned(clone.describe()));
                push(&mut self.clones, clone);
            }
        }
        let known = &mut self.boards[at];
        if known.id != arrived.id {
            push(&mut self.boards, arrived);
        } else if known.hardware.is_none() || known.host_name != arrived.host_name {
            *known = arrived;
        } else {
            return change;
        }
        change.or(Some(Change::Recorded))
    }

    /// Records a clone's attempt, which is a change unless the clone was active.
    fn note_clone(&mut self, mut clone: Epoch) -> Option<Change> {
        let known =
            self.clones.iter().position(|known| known.id == clone.id).map(|at| self.clones.remove(at));
        let was_active = known.as_ref().zip(clone.attempted).is_some_and(|(known, now)| known.is_active(now));
        if let Some(known) = known {
            clone.address = clone.address.or(known.address);
            clone.served_ms = known.served_ms;
        }
        let change = (!was_active).then(|| Change::Cloned(clone.describe()));
        push(&mut self.clones, clone);
        change
    }
}

fn push(epochs: &mut Vec<Epoch>, epoch: Epoch) {
    if epochs.len() >= BOARDS_MAX {
        epochs.remove(0);
    }
    epochs.push(epoch);
}

impl Epoch {
    fn is_active(&self, now: Timestamp) -> bool {
        self.attempted.is_some_and(|at| now.since(at) < REPORTED_FOR)
    }

    fn describe(&self) -> ClonedBoard {
        ClonedBoard {
            host_name: Some(self.host_name.clone()).filter(|name| !name.is_empty()),
            address: self.address,
            last_seen: UnixMillis(self.at_ms),
            served: self.served_ms.map(|(start, end)| (UnixMillis(start), UnixMillis(end))),
        }
    }
}

/// Describes the clone, as in `host shop at 203.0.113.7`.
impl std::fmt::Display for ClonedBoard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.host_name {
            Some(name) => write!(f, "host {name}")?,
            None => f.write_str("a board")?,
        }
        match self.address {
            Some(address) => write!(f, " at {address}"),
            None => f.write_str(" behind a relay or tunnel"),
        }
    }
}

/// Returns the id of the epoch that follows `previous` on a machine.
#[doc(hidden)]
pub fn epoch_id(previous: u64, hardware: u64, host_name: &str) -> u64 {
    board_digest(&format!("{previous} {hardware} {host_name}"))
}

/// Returns a hash that identifies a machine or an epoch.
#[doc(hidden)]
pub fn board_digest(text: &str) -> u64 {
    let key = Key::derive("board", &Realm::default(), text);
    key.as_bytes().first_chunk().copied().map_or(0, u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use macula_transport::BoardVerdict::{Admit, Defer, Refuse, Undecided};

    use super::*;

    const NOW: Timestamp = Timestamp::ZERO;

    fn board(lineage: &[u64], hardware: u64, host_name: &str) -> Board {
        let mut board = Board::default();
        board.lineage = lineage.to_vec();
        board.hardware = hardware;
        board.host_name = host_name.into();
        board
    }

    /// Returns the verdict on each board and its rival, and the number of clones that are then reported.
    fn replay(arrivals: &[(&Board, Option<&Board>)]) -> (Vec<BoardVerdict>, usize) {
        let mut site = Succession::default();
        let mut now = NOW;
        let mut judge = |board, rival| loop {
            match site.judge(board, None, rival, now, UnixMillis(1)).0 {
                Defer => now = now + MOVE_DELAY,
                verdict => break verdict,
            }
        };
        let verdicts = arrivals.iter().map(|(board, rival)| judge(board, *rival)).collect();
        (verdicts, site.active_clones(now).len())
    }

    #[test]
    fn a_clone_that_connects_just_before_its_original_is_never_admitted() {
        let [van, clone] = [board(&[1], 1, "van"), board(&[1, 2], 2, "van")];
        let mut site = Succession::default();
        let arrivals = [(&van, None), (&clone, None), (&van, None), (&clone, Some(&van))];
        let verdicts = arrivals.map(|(board, rival)| site.judge(board, None, rival, NOW, UnixMillis(1)).0);
        assert_eq!(verdicts, [Admit, Defer, Admit, Refuse]);
    }

    #[test]
    fn a_card_may_move_back_and_forth_and_be_renamed() {
        let steps = [
            board(&[1], 1, "van"),
            board(&[1, 2], 2, "van"),
            board(&[1, 2, 3], 1, "van"),
            board(&[1, 2, 3, 4], 1, "truck"),
        ];
        assert_eq!(replay(&steps.each_ref().map(|it| (it, None))), (vec![Admit; 4], 0));
        let [van, renamed] = [board(&[1], 1, "van"), board(&[1, 2], 1, "truck")];
        let reimaged = [&van, &renamed, &van, &renamed].map(|it| (it, None));
        assert_eq!(replay(&reimaged), (vec![Admit; 4], 0));
    }

    #[test]
    fn a_card_that_was_renamed_before_it_moved_is_no_clone() {
        let van = board(&[1], 1, "van");
        let unseen = epoch_id(1, 1, "bus");
        let moved = board(&[1, unseen, 3], 2, "bus");
        assert_eq!(replay(&[(&van, None), (&moved, None)]), (vec![Admit; 2], 0));

        let renamed = board(&[1, 2], 1, "bus");
        let earlier_copy = board(&[1, 3], 2, "bus");
        assert_eq!(replay(&[&van, &renamed, &earlier_copy].map(|it| (it, None))), (vec![Admit; 3], 0));
    }

    #[test]
    fn a_clone_stays_refused_on_an_earlier_release() {
        let mut site = Succession::default();
        let mut judge = |board: &Board, host: u8| {
            site.judge(board, Some([203, 0, 113, host].into()), None, NOW, UnixMillis(1)).0
        };
        assert_eq!(judge(&board(&[1], 1, "van"), 1), Admit);
        assert_eq!(judge(&board(&[1, 2], 2, "shop"), 2), Refuse);
        assert_eq!(judge(&Board::default(), 2), Refuse);
        assert_eq!(judge(&Board::default(), 1), Undecided);
    }

    #[test]
    fn a_clone_stays_refused_whatever_it_is_called() {
        let [van, clone, renamed] =
            [board(&[1], 1, "van"), board(&[1, 2], 2, "van"), board(&[1, 2, 3], 2, "shop")];
        let arrivals = [(&van, None), (&clone, Some(&van)), (&clone, None), (&renamed, None), (&van, None)];
        assert_eq!(replay(&arrivals).0, [Admit, Refuse, Refuse, Refuse, Admit]);
        assert_eq!(replay(&[(&van, None), (&renamed, None)]), (vec![Admit, Refuse], 1));
    }

    #[test]
    fn the_original_wins_even_if_this_node_has_never_seen_it() {
        let [van, clone] = [board(&[1], 1, "van"), board(&[1, 2], 2, "van")];
        for rival in [Some(&clone), None] {
            assert_eq!(
                replay(&[(&clone, None), (&van, rival), (&clone, None)]),
                (vec![Admit, Admit, Refuse], 1)
            );
        }
        let renamed = board(&[1, 3], 1, "truck");
        assert_eq!(replay(&[(&van, None), (&clone, None), (&renamed, Some(&clone))]), (vec![Admit; 3], 1));
    }

    #[test]
    fn boards_that_cannot_be_told_apart_are_reported_but_never_locked_out() {
        for twin in [Board::default(), board(&[1], 1, "van")] {
            let (verdicts, clones) = replay(&[(&twin, None), (&twin, Some(&twin)), (&twin, None)]);
            assert_eq!((verdicts[1], clones), (Undecided, 1));
            assert_ne!(verdicts[2], Refuse);
        }
    }
}
