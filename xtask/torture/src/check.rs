//! Checks the recorded history for linearizability and for violations of mutual exclusion.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform::checker::model::{Log, LogCall, LogReturn, Model, Token};
use macula_platform::checker::{Event, History, Outcome, check};

use crate::model::{ElectionCall, ElectionModel, ElectionReturn, LockCall, LockReturn, SharedLock};
use crate::record::{Line, TokenCheck};
use crate::report::{OPTIONAL_COUNTS, Report};
use crate::resource::Access;

/// An interval, in nanoseconds, during which a node considered its token valid.
#[derive(Clone, Debug)]
struct Lease {
    key: String,
    node: u64,
    token: Token,
    shared: bool,
    from: u64,
    until: u64,
}

type Events<C, R> = Vec<Event<String, C, R>>;

/// Runs all checks on the recorded lines and the resource's access log.
pub(crate) fn all(lines: Vec<Line>, accesses: &[Access]) -> Report {
    let mut logs = Vec::new();
    let mut locks = Vec::new();
    let mut elections = Vec::new();
    let mut token_checks = Vec::new();
    let mut tailed = Vec::new();
    let mut leaders = BTreeSet::new();
    for line in lines {
        match line {
            Line::Log(event) => logs.push(event),
            Line::Lock(event) => locks.push(event),
            Line::Reign(event) => elections.push(event),
            Line::Relied(one) => token_checks.push(one),
            Line::Tailed { key, offset, value } => tailed.push((key, offset, value)),
            Line::Leads { term, leader } => drop(leaders.insert((term, leader))),
        }
    }
    let mut report = Report::default();
    let leases = leases(token_checks);
    let [unknown, refused, from_tails] = OPTIONAL_COUNTS;
    report.count("operations on logs", invoked(&logs));
    report.count("operations on locks", invoked(&locks));
    report.count("observations of elections", invoked(&elections));
    report.count(unknown, unanswered(&logs) + unanswered(&locks) + unanswered(&elections));
    report.count("leases", leases.len());
    report.count("changes of the group's leader", leaders.len().saturating_sub(1));
    report.count("accesses to the resource", accesses.len());
    report.count(refused, accesses.iter().filter(|access| !access.admitted).count());
    report.count(from_tails, tailed.len());
    let problems = &mut report.problems;
    problems.extend(two_leaders(&leaders));
    problems.extend(overlaps(&leases));
    problems.extend(stale_accesses(accesses));
    problems.extend(wrong_leaders(&elections, &leases));
    logs.sort_by_key(|event| event.time);
    let known = problems.len();
    let entries = entries(&logs, &tailed, problems);
    // If the logs already disagree, the linearizability search is slow and adds no information.
    if problems.len() == known {
        linearizable("log", resolve(logs, &entries), |_| Log::default(), problems);
    }
    locks.extend(lost(&locks));
    let tokens = granted(&locks);
    let lock = |key: &str| SharedLock::new(tokens.get(key).cloned().unwrap_or_default());
    linearizable("lock", locks, lock, problems);
    linearizable("election", elections, |_| ElectionModel, problems);
    report
}

fn linearizable<M: Model>(
    what: &str,
    events: Events<M::Call, M::Return>,
    model: impl Fn(&str) -> M,
    problems: &mut Vec<String>,
) {
    match History::from_events(events) {
        Ok(history) => {
            let failure = check(&history, |key| model(key)).err();
            problems.extend(failure.map(|failure| format!("{what}: {}", shortened(&failure.to_string()))));
        }
        Err(cause) => problems.push(format!("{what}: malformed history: {cause}")),
    }
}

/// Truncates each line of a failure, which may otherwise contain whole log pages.
fn shortened(text: &str) -> String {
    const CHARS_MAX: usize = 300;
    text.lines().map(|line| line.chars().take(CHARS_MAX).collect()).collect::<Vec<String>>().join("\n")
}

fn invoked<C, R>(events: &[Event<String, C, R>]) -> usize {
    events.iter().filter(|event| matches!(event.what, Outcome::Invoke(_))).count()
}

/// Counts the operations that did not return a result.
fn unanswered<C, R>(events: &[Event<String, C, R>]) -> usize {
    invoked(events) - events.iter().filter(|event| matches!(event.what, Outcome::Ok(_))).count()
}

/// Reports Raft terms with more than one leader.
fn two_leaders(leaders: &BTreeSet<(u64, String)>) -> Vec<String> {
    let neighbours = leaders.iter().zip(leaders.iter().skip(1));
    let same = neighbours.filter(|(one, other)| one.0 == other.0);
    same.map(|(one, other)| format!("in term {} both {} and {} lead the group", one.0, one.1, other.1))
        .collect()
}

/// Collects the granted tokens of each lock.
fn granted(events: &[Event<String, LockCall, LockReturn>]) -> BTreeMap<String, Vec<Token>> {
    let mut tokens = BTreeMap::<_, Vec<_>>::new();
    for event in events {
        if let Outcome::Ok(LockReturn::Granted(token)) = event.what {
            tokens.entry(event.key.clone()).or_default().push(token);
        }
    }
    tokens
}

/// Adds a release with an unknown outcome for each acquisition without a recorded release, since the grant
/// may have been lost at any later time.
fn lost(events: &[Event<String, LockCall, LockReturn>]) -> Events<LockCall, LockReturn> {
    /// First synthetic process id, above those of all nodes.
    const OTHERS: u64 = 1 << 60;
    let of = |event: &Event<String, LockCall, LockReturn>, released: bool| match &event.what {
        Outcome::Invoke(LockCall::Release { client }) if released => Some(*client),
        Outcome::Invoke(LockCall::Acquire { client, .. }) if !released => Some(*client),
        _ => None,
    };
    let released: BTreeSet<u64> = events.iter().filter_map(|event| of(event, true)).collect();
    let acquired = events.iter().filter_map(|event| Some((of(event, false)?, event)));
    let lost = acquired.filter(|(client, _)| !released.contains(client));
    let release = |(number, (client, event)): (u64, (u64, &Event<String, LockCall, LockReturn>))| Event {
        process: OTHERS + number,
        time: event.time,
        key: event.key.clone(),
        what: Outcome::Invoke(LockCall::Release { client }),
    };
    (0..).zip(lost).map(release).collect()
}

/// Computes for each token the interval from the first to the last time its holder saw it as valid. An
/// expired token never becomes valid again, so it was valid throughout that interval.
fn leases(token_checks: Vec<TokenCheck>) -> Vec<Lease> {
    let mut spans: BTreeMap<(String, u64, Token, bool), (u64, u64)> = BTreeMap::new();
    for TokenCheck { key, node, token, shared, after, before } in token_checks {
        let (from, until) = spans.entry((key, node, token, shared)).or_insert((u64::MAX, 0));
        (*from, *until) = (before.min(*from), after.max(*until));
    }
    // A single observation does not establish an interval.
    let spans = spans.into_iter().filter(|(_, (from, until))| from <= until);
    let lease = |((key, node, token, shared), (from, until))| Lease { key, node, token, shared, from, until };
    spans.map(lease).collect()
}

/// Reports leases that overlap an exclusive lease, and tokens that do not increase.
fn overlaps(leases: &[Lease]) -> Vec<String> {
    let mut by_key: BTreeMap<&str, Vec<&Lease>> = BTreeMap::new();
    for lease in leases {
        by_key.entry(&lease.key).or_default().push(lease);
    }
    let mut found = Vec::new();
    for leases in by_key.values_mut() {
        leases.sort_by_key(|lease| (lease.from, lease.until));
        // The earlier lease that ends last, among all leases and among the exclusive ones.
        let mut longest: Option<&Lease> = None;
        let mut exclusive: Option<&Lease> = None;
        for lease in leases.iter().copied() {
            let before = if lease.shared { exclusive } else { longest };
            if let Some(before) = before.filter(|before| before.until >= lease.from) {
                found.push(format!("overlapping leases: {before:?} and {lease:?}"));
            }
            let grows = |before: &&Lease| lease.token > before.token || (lease.shared && before.shared);
            if let Some(before) = longest.filter(|before| !grows(before) && before.until < lease.from) {
                found.push(format!("the token did not increase from {before:?} to {lease:?}"));
            }
            let later = |one: Option<&'_ Lease>| one.is_none_or(|one| one.until < lease.until);
            if later(longest) {
                longest = Some(lease);
            }
            if !lease.shared && later(exclusive) {
                exclusive = Some(lease);
            }
        }
    }
    found
}

/// Reports accesses that were admitted with a stale token.
fn stale_accesses(accesses: &[Access]) -> Vec<String> {
    let mut seen: BTreeMap<_, (Token, Token)> = BTreeMap::new();
    let mut found = Vec::new();
    for access in accesses.iter().filter(|access| access.admitted) {
        let (exclusive, any) = seen.entry(&access.name).or_default();
        let token = Token::from(access.token);
        if token < if access.shared { *exclusive } else { *any } {
            found.push(format!("the resource admitted a stale token: {access:?}, after {any:?}"));
        }
        *any = token.max(*any);
        if !access.shared {
            *exclusive = token.max(*exclusive);
        }
    }
    found
}

type Entries = BTreeMap<(String, u64), u64>;

/// Merges the log entries observed by writers, readers and tails. Reports offsets with conflicting values and
/// values that appear twice.
fn entries(
    events: &[Event<String, LogCall, LogReturn>],
    tailed: &[(String, u64, u64)],
    problems: &mut Vec<String>,
) -> Entries {
    let mut entries = Entries::new();
    let mut note = |key: &str, offset: u64, value: u64, who: &str| {
        let known = *entries.entry((key.to_owned(), offset)).or_insert(value);
        if known != value {
            problems.push(format!("log {key:?}: offset {offset} holds {known}, but {who} saw {value}"));
        }
    };
    let mut calls: BTreeMap<u64, &LogCall> = BTreeMap::new();
    for event in events {
        match &event.what {
            Outcome::Invoke(call) => drop(calls.insert(event.process, call)),
            Outcome::Ok(result) => match (calls.get(&event.process), result) {
                (Some(LogCall::Append(value)), LogReturn::At(offset)) => {
                    note(&event.key, *offset, *value, "its writer");
                }
                (Some(LogCall::Read { from }), LogReturn::Entries { values, .. }) => {
                    (*from..).zip(values).for_each(|(at, value)| note(&event.key, at, *value, "a reader"));
                }
                _ => {}
            },
            Outcome::Fail | Outcome::Unknown => {}
        }
    }
    tailed.iter().for_each(|(key, offset, value)| note(key, *offset, *value, "a tail"));
    let mut values = BTreeSet::new();
    for ((key, offset), value) in &entries {
        if !values.insert((key, value)) {
            problems.push(format!("log {key:?}: duplicate value {value} at offset {offset}"));
        }
    }
    entries
}

/// Resolves operations with an unknown outcome, which the search would otherwise have to try at every
/// position.
///
/// Values are unique and all logs are read at the end, so an append took effect exactly if its value was
/// observed. Unanswered reads are dropped.
fn resolve(events: Events<LogCall, LogReturn>, entries: &Entries) -> Events<LogCall, LogReturn> {
    /// First synthetic process id, above those of all nodes.
    const OTHERS: u64 = 1 << 61;
    let offsets: BTreeMap<(&str, u64), u64> =
        entries.iter().map(|((key, offset), value)| ((key.as_str(), *value), *offset)).collect();
    let end = events.iter().map(|event| event.time).max().unwrap_or(0) + 1;
    let mut open: BTreeMap<u64, Event<String, LogCall, LogReturn>> = BTreeMap::new();
    let mut resolved = Vec::new();
    let mut unknown = Vec::new();
    for event in events {
        match &event.what {
            Outcome::Invoke(_) => unknown.extend(open.insert(event.process, event)),
            Outcome::Ok(_) => {
                resolved.extend(open.remove(&event.process));
                resolved.push(event);
            }
            Outcome::Fail => drop(open.remove(&event.process)),
            Outcome::Unknown => unknown.extend(open.remove(&event.process)),
        }
    }
    unknown.extend(open.into_values());
    for (process, invoked) in (OTHERS..).zip(unknown) {
        let Outcome::Invoke(LogCall::Append(value)) = invoked.what else { continue };
        let Some(offset) = offsets.get(&(invoked.key.as_str(), value)) else { continue };
        let what = Outcome::Ok(LogReturn::At(*offset));
        resolved.push(Event { process, time: end, key: invoked.key.clone(), what });
        resolved.push(Event { process, ..invoked });
    }
    resolved
}

/// Reports leader queries that fall within a node's lease but return a different leader.
fn wrong_leaders(events: &[Event<String, ElectionCall, ElectionReturn>], leases: &[Lease]) -> Vec<String> {
    let Ok(history) = History::from_events(events.to_vec()) else { return Vec::new() };
    let mut found = Vec::new();
    for (key, operations) in history.keys() {
        let of = format!("election {key}");
        let mut leases: Vec<_> = leases.iter().filter(|lease| lease.key == of).collect();
        leases.sort_by_key(|lease| lease.from);
        for operation in operations {
            let Some(returned) = &operation.returned else { continue };
            let last = leases.partition_point(|lease| lease.from <= operation.invoked);
            let Some(lease) = last.checked_sub(1).map(|at| leases[at]) else { continue };
            let ElectionReturn::Leader(observed) = returned.value;
            if lease.until >= returned.time && observed != Some((lease.node, lease.token)) {
                found.push(format!(
                    "during {lease:?}, the group reported {observed:?} as the leader: {operation:?}"
                ));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(process: u64, time: u64, what: Outcome<LogCall, LogReturn>) -> Line {
        Line::Log(Event { process, time, key: "orders".into(), what })
    }

    fn appended(process: u64, from: u64, until: u64, value: u64, offset: Option<u64>) -> [Line; 2] {
        let end = offset.map_or(Outcome::Unknown, |offset| Outcome::Ok(LogReturn::At(offset)));
        [log(process, from, Outcome::Invoke(LogCall::Append(value))), log(process, until, end)]
    }

    fn read(process: u64, from: u64, until: u64, values: &[u64]) -> [Line; 2] {
        let entries = LogReturn::Entries { values: values.to_vec(), end: true };
        [
            log(process, from, Outcome::Invoke(LogCall::Read { from: 0 })),
            log(process, until, Outcome::Ok(entries)),
        ]
    }

    fn problems(lines: &[&[Line]]) -> Vec<String> {
        all(lines.concat(), &[]).problems
    }

    #[test]
    fn acknowledged_appends_must_be_present() {
        let acknowledged = appended(1, 10, 20, 7, Some(0));
        let unknown = appended(2, 12, 30, 8, None);
        for seen in [&[7][..], &[7, 8]] {
            let problems = problems(&[&acknowledged, &unknown, &read(3, 40, 50, seen)]);
            assert!(problems.is_empty(), "{problems:?}");
        }
        assert!(!problems(&[&acknowledged, &unknown, &read(3, 40, 50, &[8])]).is_empty(), "7 is lost");
        assert!(!problems(&[&acknowledged, &unknown, &read(3, 40, 50, &[])]).is_empty(), "7 is lost");
        assert!(
            !problems(&[&acknowledged, &unknown, &read(3, 40, 50, &[7, 8, 8])]).is_empty(),
            "8 is duplicated"
        );
    }

    #[test]
    fn observed_entry_must_not_disappear() {
        let unknown = appended(2, 12, 30, 8, None);
        let seen = read(3, 40, 50, &[8]);
        assert!(problems(&[&unknown, &seen, &read(4, 60, 70, &[8])]).is_empty());
        assert!(!problems(&[&unknown, &seen, &read(4, 60, 70, &[])]).is_empty());
    }

    fn token_checks(node: u64, token: u64, shared: bool, span: (u64, u64)) -> [Line; 2] {
        let token_checks = |at| {
            let key = "lock x".into();
            let token = Token(0, token);
            Line::Relied(TokenCheck { key, node, token, shared, after: at, before: at })
        };
        [token_checks(span.0), token_checks(span.1)]
    }

    #[test]
    fn exclusive_leases_must_not_overlap() {
        let exclusive = token_checks(1, 5, false, (10, 20));
        assert!(problems(&[&exclusive, &token_checks(2, 6, false, (21, 30))]).is_empty());
        assert!(!problems(&[&exclusive, &token_checks(2, 6, false, (19, 30))]).is_empty());
        assert!(!problems(&[&exclusive, &token_checks(2, 6, true, (19, 30))]).is_empty());
        assert!(!problems(&[&exclusive, &token_checks(2, 4, false, (21, 30))]).is_empty(), "an older token");
        assert!(
            problems(&[&token_checks(1, 5, true, (10, 20)), &token_checks(2, 5, true, (12, 30))]).is_empty()
        );
    }

    #[test]
    fn stale_tokens_must_be_rejected() {
        let access = |token: &str, shared, admitted| Access {
            name: "x".parse().unwrap(),
            token: token.parse().unwrap(),
            shared,
            admitted,
        };
        let accesses = |last| [access("0.5", false, true), access("0.9", false, true), last];
        assert!(!all(Vec::new(), &accesses(access("0.5", false, true))).problems.is_empty());
        assert!(all(Vec::new(), &accesses(access("0.5", false, false))).problems.is_empty());
        assert!(!all(Vec::new(), &accesses(access("0.8", true, true))).problems.is_empty());
    }
}
