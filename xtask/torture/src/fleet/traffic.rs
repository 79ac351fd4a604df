//! The record of a run's readings and commands, and the invariants that it must satisfy.
//!
//! | Kind | Invariant |
//! |---|---|
//! | `misfiled` | A message arrives only at its own site's device, and only under one of that site's names. A refused clone's never does |
//! | `order` | A receiver gets a sender's messages in order, and a message again only together with those that followed it |
//! | `commands` | Each acknowledged command reaches its device, unless the server has reported its loss with a board |
//! | `readings` | Each acknowledged reading reaches the history, with the same exception |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// The origin of a series of numbered messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sender {
    /// The meter, while it uses the board with this number.
    Meter(u16),
    /// The server's client that commands this receiver.
    Controller(Receiver),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Receiver {
    /// A device that stays connected.
    Lamp,
    /// A device that sleeps most of the time.
    Valve,
    /// A display of the site's own readings.
    Panel,
    /// The server's log, under a name of the site.
    History,
}

/// The content of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tag {
    pub(super) site: usize,
    pub(super) sender: Sender,
    pub(super) number: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Delivery {
    pub(super) site: usize,
    pub(super) receiver: Receiver,
    /// The number in the receiver's client identifier. Each identifier has a session, and so an order, of its own.
    pub(super) client: u16,
    pub(super) tag: Tag,
    pub(super) at: Duration,
    pub(super) gateway: Option<Gateway>,
}

/// The board that has delivered a message to a device.
#[derive(Clone, Copy, Default)]
pub(super) struct Gateway {
    pub(super) board: u16,
    /// Whether it had no contact with any other node.
    pub(super) is_cut_off: bool,
    /// Whether it had no contact with another board of its site.
    pub(super) is_only_board: bool,
    /// The times of its first and its latest start.
    pub(super) starts: (Duration, Duration),
}

/// The end of a board, and the losses that the server has reported for it.
#[derive(Clone, Copy)]
pub(super) struct BoardEnd {
    pub(super) site: usize,
    pub(super) board: u16,
    /// The time from which it may have taken commands that no device has received.
    pub(super) since: Duration,
    /// The time from which it has taken no more commands.
    pub(super) at: Duration,
    /// The number of commands that may be missing. [`usize::MAX`] stands for a warning without a number.
    pub(super) lost_commands: usize,
    /// The time from which its acknowledged readings may be missing.
    pub(super) loses_readings_from: Duration,
}

#[derive(Default)]
pub(super) struct Traffic {
    /// The acknowledged messages, each with the time at which it was sent.
    pub(super) acknowledged: BTreeMap<Tag, Duration>,
    pub(super) deliveries: Vec<Delivery>,
    pub(super) ends: Vec<BoardEnd>,
    /// The clones that the server has never admitted.
    pub(super) refused_boards: Vec<u16>,
    last_number: u64,
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) kind: &'static str,
    pub(super) text: String,
}

impl Traffic {
    pub(super) const fn next_tag(&mut self, site: usize, sender: Sender) -> Tag {
        self.last_number += 1;
        Tag { site, sender, number: self.last_number }
    }

    /// Checks the deliveries so far. Needs the [ends](Self::ends) of all boards that are gone.
    pub(super) fn check_deliveries(&self) -> Result<(), Violation> {
        let mut series = BTreeMap::<_, Vec<&Delivery>>::new();
        for delivery @ Delivery { site, receiver, client, tag, at, .. } in &self.deliveries {
            let is_meant = match tag.sender {
                Sender::Meter(board) => {
                    matches!(receiver, Receiver::Panel | Receiver::History)
                        && !self.refused_boards.contains(&board)
                }
                Sender::Controller(device) => device == *receiver,
            };
            if tag.site != *site || !is_meant {
                let text = format!("{receiver:?} of site {site} got `{tag}` at {at:.2?}");
                return Err(Violation { kind: "misfiled", text });
            }
            // A message without an acknowledgement may have been published at any later time.
            if self.acknowledged.contains_key(tag) {
                series.entry((*site, *receiver, *client, tag.sender)).or_default().push(delivery);
            }
        }
        series.values().try_for_each(|deliveries| self.check_order(deliveries))
    }

    /// Checks that all acknowledged messages have arrived. Returns the number of those whose loss was reported.
    pub(super) fn check_complete(&self) -> Result<usize, Violation> {
        let final_deliveries = self.deliveries.iter().filter(|it| it.receiver != Receiver::Panel);
        let delivered: BTreeSet<Tag> = final_deliveries.map(|it| it.tag).collect();
        let mut ends = self.ends.clone();
        ends.sort_by_key(|end| end.at);
        let mut excused = 0;
        for (tag, sent_at) in self.acknowledged.iter().filter(|(tag, _)| !delivered.contains(tag)) {
            let (kind, is_excused) = match tag.sender {
                Sender::Meter(board) => (
                    "readings",
                    ends.iter().any(|end| end.board == board && end.loses_readings_from <= *sent_at),
                ),
                Sender::Controller(_) => {
                    let end =
                        ends.iter_mut().find(|end| end.lost_commands > 0 && self.may_have_waited(tag, end));
                    ("commands", end.map(|end| end.lost_commands -= 1).is_some())
                }
            };
            if !is_excused {
                return Err(Violation {
                    kind,
                    text: format!("`{tag}` was sent at {sent_at:.2?}, and has not arrived"),
                });
            }
            excused += 1;
        }
        Ok(excused)
    }

    /// Returns the number of commands that were sent before the end of a board, and first delivered after it.
    pub(super) fn carried_over(&self) -> usize {
        let mut seen = BTreeSet::new();
        let first = self
            .deliveries
            .iter()
            .filter(|it| matches!(it.tag.sender, Sender::Controller(_)) && seen.insert(it.tag));
        first
            .filter(|it| {
                self.ends.iter().any(|end| {
                    end.since == end.at
                        && end.at < it.at
                        && !self.refused_boards.contains(&end.board)
                        && self.may_have_waited(&it.tag, end)
                })
            })
            .count()
    }

    /// Returns whether a command was sent before `end`, and its device had no later one when that began.
    fn may_have_waited(&self, tag: &Tag, end: &BoardEnd) -> bool {
        let is_later = |it: &Delivery| {
            (it.tag.site, it.tag.sender) == (tag.site, tag.sender) && it.tag.number > tag.number
        };
        end.site == tag.site
            && self.acknowledged.get(tag).is_some_and(|sent_at| *sent_at <= end.at)
            && !self.deliveries.iter().any(|it| it.at < end.since && is_later(it))
    }

    fn check_order(&self, deliveries: &[&Delivery]) -> Result<(), Violation> {
        let mut seen = BTreeSet::<Tag>::new();
        let mut previous: Option<&Delivery> = None;
        for delivery @ &&Delivery { receiver, tag, at, .. } in deliveries {
            let violation = |text| Err(Violation { kind: "order", text });
            if let Some(newer) = seen.last().filter(|newest| **newest > tag && !seen.contains(&tag)) {
                return violation(format!("{receiver:?} got `{tag}` at {at:.2?}, after `{newer}`"));
            }
            if let Some(repeated) = previous.filter(|it| it.tag < tag)
                && let Some(skipped) = seen.range(repeated.tag..tag).nth(1)
                && !self.is_lost_before(skipped, at)
                && !has_moved_across_partition(deliveries, repeated, skipped)
            {
                let repeated = repeated.tag;
                return violation(format!(
                    "{receiver:?} got `{repeated}` again, and then `{tag}` at {at:.2?} without `{skipped}`"
                ));
            }
            seen.insert(tag);
            previous = Some(delivery);
        }
        Ok(())
    }

    /// Returns whether a board that may have had the only copy of a message has failed before `at`.
    fn is_lost_before(&self, tag: &Tag, at: Duration) -> bool {
        let has_failed = |end: &BoardEnd| end.site == tag.site && end.lost_commands == usize::MAX;
        self.ends.iter().any(|end| has_failed(end) && (self.acknowledged[tag]..=at).contains(&end.at))
    }
}

/// Returns whether a board has `repeated` a message while it could not reach the one that had delivered `skipped`, because it was cut
/// off, or had been restarting while the other left. Order does not span such a move (docs/reference/delivery.md#limits).
fn has_moved_across_partition(deliveries: &[&Delivery], repeated: &Delivery, skipped: &Tag) -> bool {
    let Some(new) = repeated.gateway else { return false };
    let (first_start, latest_start) = new.starts;
    deliveries.iter().filter(|it| it.tag == *skipped).all(|it| {
        let has_outdated_replica = new.is_only_board && (first_start..latest_start).contains(&it.at);
        it.gateway.is_none_or(|old| old.board != new.board) && (new.is_cut_off || has_outdated_replica)
    })
}

impl Tag {
    pub(super) fn parse(payload: &[u8]) -> Option<Self> {
        let [_, site, sender, number] = *str::from_utf8(payload).ok()?.split(' ').collect::<Vec<_>>() else {
            return None;
        };
        let sender = match sender {
            "Lamp" => Sender::Controller(Receiver::Lamp),
            "Valve" => Sender::Controller(Receiver::Valve),
            _ => Sender::Meter(sender.strip_prefix("board-")?.parse().ok()?),
        };
        Some(Self { site: site.parse().ok()?, sender, number: number.parse().ok()? })
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { site, sender, number } = self;
        match sender {
            Sender::Meter(board) => write!(f, "site {site} board-{board} {number}"),
            Sender::Controller(device) => write!(f, "site {site} {device:?} {number}"),
        }
    }
}

#[cfg(test)]
#[path = "traffic_test.rs"]
mod tests;
