//! Calls between every pair of kinds of network, and between sites with the same private addresses.

use std::thread;
use std::time::{Duration, Instant};

use macula_testkit::blocking::retry;

use super::testbed::{Client, PeerPath, TIMEOUT, Testbed};
use crate::figure::{Figure, seconds};
use crate::internet::Kind;

const KINDS: [Kind; 8] = [
    Kind::Public,
    Kind::Home,
    Kind::Unfiltered,
    Kind::FullCone,
    Kind::Symmetric,
    Kind::DoubleNat,
    Kind::Firewall6,
    Kind::NoUdp,
];

/// Time that a pair has for its first call, and then for becoming direct.
const PAIR_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of a successful call. Times count from the first attempt.
struct Contact {
    answered_after: Duration,
    direct_after: Option<Duration>,
    path: Option<PeerPath>,
}

struct Pair {
    label: String,
    can_be_direct: bool,
    outcome: Result<Contact, String>,
}

/// Starts one callee of each kind. Then starts one caller of each kind at another site, which calls all
/// callees as soon as it has joined, so that the times include the search for a path.
pub(super) fn run(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let mut start = |kind: Kind, number| {
        testbed.start_site(&format!("{}{number}", kind.name()), kind).map(|(_, client)| client)
    };
    let callees = KINDS.map(|kind| start(kind, 1));
    let mut rows = Vec::new();
    for from in KINDS {
        let caller = start(from, 2);
        let row = in_parallel(KINDS.into_iter().zip(&callees), |(to, callee)| {
            let can_be_direct = from.can_be_direct(to);
            let outcome = match (&caller, callee) {
                (Ok(caller), Ok(callee)) => contact(caller, callee, can_be_direct),
                (Err(error), _) | (_, Err(error)) => Err(error.clone()),
            };
            Pair { label: format!("{} to {}", from.name(), to.name()), can_be_direct, outcome }
        });
        rows.push(row);
    }
    print_matrix(&rows);
    let mut figures = summarise(&rows.into_iter().flatten().collect::<Vec<_>>());
    figures.push(testbed.false_deaths(None)?);
    Ok(figures)
}

/// Starts two nodes at each of two sites, so that a peer's private address leads to the node itself or to its
/// neighbour.
pub(super) fn same_range(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let mut nodes = Vec::new();
    for name in ["east", "west"] {
        let (site, first) = testbed.start_site(&format!("{name}1"), Kind::Home)?;
        site.add_host(&format!("{name}2"), 1)?;
        nodes.extend([first, testbed.start_node(&format!("{name}2"))?]);
    }
    let all = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (from, to)));
    let pairs = in_parallel(all.filter(|(from, to)| from.id != to.id), |(from, to)| Pair {
        label: format!("{} to {}", from.name, to.name),
        can_be_direct: true,
        outcome: contact(from, to, true),
    });
    Ok(summarise(&pairs))
}

fn in_parallel<T: Send>(items: impl Iterator<Item = T>, work: impl Fn(T) -> Pair + Sync) -> Vec<Pair> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a call does not panic")).collect()
    })
}

fn contact(from: &Client, to: &Client, can_be_direct: bool) -> Result<Contact, String> {
    retry(TIMEOUT, || {
        let members = from.admin.get("/v1/members")?;
        let is_known = members.as_array().is_some_and(|rows| rows.iter().any(|row| row["id"] == to.id));
        is_known.then_some(()).ok_or_else(|| format!("{} is not a member", to.name))
    })?;
    let started = Instant::now();
    retry(PAIR_TIMEOUT, || from.call(to, 1))?;
    let answered_after = started.elapsed();
    let timeout = if can_be_direct { PAIR_TIMEOUT } else { Duration::ZERO };
    let direct_after = from.wait_for_path(to, "direct", timeout).ok().map(|_| started.elapsed());
    Ok(Contact { answered_after, direct_after, path: from.path_to(to) })
}

fn print_matrix(rows: &[Vec<Pair>]) {
    let print_row = |label: &str, cells: Vec<String>| {
        let cells: Vec<_> = cells.iter().map(|cell| format!("{cell:<16}")).collect();
        println!("  {label:<11} {}", cells.join(" ").trim_end());
    };
    println!("  Each cell has the path, and the seconds until the first reply / until the path was direct.");
    print_row("from \\ to", KINDS.map(|kind| kind.name().to_owned()).into());
    for (kind, row) in KINDS.iter().zip(rows) {
        print_row(kind.name(), row.iter().map(Pair::cell).collect());
    }
}

fn summarise(pairs: &[Pair]) -> Vec<Figure> {
    for pair in pairs {
        if let Some(problem) = pair.problem() {
            println!("  {}: {problem}", pair.label);
        }
    }
    let contacts = || pairs.iter().filter_map(|pair| pair.outcome.as_ref().ok());
    let could_be_direct = || pairs.iter().filter(|pair| pair.can_be_direct);
    let direct = could_be_direct().filter(|pair| pair.problem().is_none());
    let first_reply = contacts().map(|contact| contact.answered_after).max().unwrap_or_default();
    let switch = contacts().filter_map(|contact| contact.direct_after).max().unwrap_or_default();
    vec![
        Figure::all("pairs that can talk", contacts().count(), pairs.len()),
        Figure::all("pairs that are direct, of those that can be", direct.count(), could_be_direct().count()),
        Figure::measured("slowest first reply", seconds(first_reply)),
        Figure::measured("slowest switch to a direct path", seconds(switch)),
    ]
}

impl Pair {
    fn cell(&self) -> String {
        let Ok(contact) = &self.outcome else { return "FAILED".into() };
        let answered = contact.answered_after.as_secs_f64();
        match (contact.direct_after, &contact.path) {
            (Some(direct), _) => format!("direct {answered:.2}/{:.2}", direct.as_secs_f64()),
            (None, Some(path)) if self.can_be_direct => format!("{} {answered:.2}", path.kind.to_uppercase()),
            (None, Some(path)) => format!("{} {answered:.2}", path.kind),
            (None, None) => format!("unknown {answered:.2}"),
        }
    }

    fn problem(&self) -> Option<String> {
        match &self.outcome {
            Err(error) => Some(error.clone()),
            Ok(contact) if self.can_be_direct && contact.direct_after.is_none() => {
                let reason = contact.path.as_ref().and_then(|path| path.reason.as_deref());
                Some(format!("not direct: {}", reason.unwrap_or("no reason is reported")))
            }
            Ok(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relayed_pair_fails_only_if_it_could_be_direct() {
        let is_met = |from: Kind, to| {
            let contact = |direct_after| Contact { answered_after: Duration::ZERO, direct_after, path: None };
            let pair =
                |can_be_direct, contact| Pair { label: String::new(), can_be_direct, outcome: Ok(contact) };
            let pairs =
                [pair(true, contact(Some(Duration::ZERO))), pair(from.can_be_direct(to), contact(None))];
            summarise(&pairs).iter().all(Figure::is_met)
        };
        assert!(is_met(Kind::Symmetric, Kind::Home) && is_met(Kind::Public, Kind::NoUdp));
        assert!(!is_met(Kind::Symmetric, Kind::FullCone) && !is_met(Kind::DoubleNat, Kind::Unfiltered));
    }
}
