//! Which members the leader does not hear from: told once, and once more when they are back.

use std::collections::BTreeMap;
use std::time::Duration;

use macula_proto::Timestamp;

use crate::consensus::VoterId;

/// A member whose last answer is older than this is silent: many heartbeats, also of a group that is far apart.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// Silence is told of after this time, so that a node that only starts again is not worth a line.
const TOLD_AFTER: Duration = Duration::from_secs(2);

/// Members that this one heard, and does no more.
pub(crate) fn silent(heard: &BTreeMap<VoterId, Option<Duration>>) -> impl Iterator<Item = &VoterId> {
    heard.iter().filter(|(_, age)| age.is_some_and(|age| age > ANSWER_AGE_MAX)).map(|(member, _)| member)
}

/// What is worth a line in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum News {
    Silent(VoterId),
    Back(VoterId),
}

/// The members that do not answer.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// Since when, and whether that was told.
    silent: BTreeMap<VoterId, (Timestamp, bool)>,
}

impl Silence {
    /// Takes in how long ago each of the other members answered last, `None` for never.
    pub(crate) fn note(&mut self, now: Timestamp, heard: &BTreeMap<VoterId, Option<Duration>>) -> Vec<News> {
        let mut news = Vec::new();
        // Who is no member any more is of no interest.
        self.silent.retain(|member, _| heard.contains_key(member));
        for (member, age) in heard {
            if age.is_some_and(|age| age <= ANSWER_AGE_MAX) {
                let was_told = self.silent.remove(member).is_some_and(|(_, told)| told);
                news.extend(was_told.then_some(News::Back(*member)));
                continue;
            }
            let (since, told) = self.silent.entry(*member).or_insert((now, false));
            if !*told && now.since(*since) >= TOLD_AFTER {
                *told = true;
                news.push(News::Silent(*member));
            }
        }
        news
    }

    /// Those that have been silent for a while.
    pub(crate) fn members(&self, now: Timestamp) -> Vec<VoterId> {
        let is_silent =
            |(_, (since, _)): &(&VoterId, &(Timestamp, bool))| now.since(*since) >= ANSWER_AGE_MAX;
        self.silent.iter().filter(is_silent).map(|(member, _)| *member).collect()
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::NodeId;

    use super::*;

    #[test]
    fn a_silent_member_is_told_of_once_and_so_is_its_return() {
        let member = VoterId { node: NodeId::from_bytes([2; 32]), storage: 1 };
        let at = |millis| Timestamp::from_start(Duration::from_millis(millis));
        let heard = |age: Option<u64>| [(member, age.map(Duration::from_millis))].into();
        let mut silence = Silence::default();
        assert_eq!(silence.note(at(0), &heard(None)), [], "it was only just let in");
        assert_eq!(silence.note(at(1_900), &heard(Some(10))), []);
        assert_eq!(silence.note(at(4_000), &heard(Some(1_500))), []);
        assert_eq!(silence.note(at(5_000), &heard(Some(30))), [], "it only started again");
        assert_eq!(silence.note(at(10_000), &heard(Some(2_000))), []);
        assert_eq!(silence.members(at(10_500)), []);
        assert_eq!(silence.members(at(11_000)), [member]);
        assert_eq!(silence.note(at(12_000), &heard(Some(4_000))), [News::Silent(member)]);
        assert_eq!(silence.note(at(99_000), &heard(Some(91_000))), [], "once");
        assert_eq!(silence.note(at(99_250), &heard(Some(0))), [News::Back(member)]);
        assert_eq!(silence.members(at(99_250)), []);
        assert_eq!(silence.note(at(99_500), &heard(Some(0))), []);
        silence.note(at(100_000), &heard(None));
        assert_eq!(silence.note(at(200_000), &BTreeMap::new()), [], "it is no member any more");
    }
}
