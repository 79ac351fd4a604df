//! An application that keeps a log while its nodes are replaced: what was acknowledged must be there, once, in order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::admin::Admin;

const LOG: &str = "ledger";

/// How long one append may take.
const PATIENCE: Duration = Duration::from_secs(20);

/// Between two appends.
const PACE: Duration = Duration::from_millis(20);

/// Writes numbers, one after the other, at the nodes in turn.
pub(super) struct Ledger {
    nodes: Vec<Admin>,
    stop: Arc<AtomicBool>,
    /// Number and offset of each entry that was acknowledged.
    acknowledged: Arc<Mutex<BTreeMap<u64, u64>>>,
    writer: thread::JoinHandle<u64>,
}

impl Ledger {
    /// Begins to write.
    pub(super) fn open(nodes: Vec<Admin>) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let acknowledged = Arc::<Mutex<BTreeMap<u64, u64>>>::default();
        let writer = thread::spawn({
            let nodes = nodes.clone();
            let stop = stop.clone();
            let acknowledged = acknowledged.clone();
            move || {
                let mut tried = 0;
                while !stop.load(Ordering::Relaxed) {
                    let node = &nodes[usize::try_from(tried).unwrap_or(0) % nodes.len()];
                    // A node that is being replaced takes nothing; each try has a number of its own.
                    if let Ok(offset) = append(node, tried) {
                        acknowledged.lock().unwrap_or_else(PoisonError::into_inner).insert(tried, offset);
                    }
                    tried += 1;
                    thread::sleep(PACE);
                }
                tried
            }
        });
        Self { nodes, stop, acknowledged, writer }
    }

    /// Ends the writing, and compares what each node has with what was acknowledged. Says how much that was.
    pub(super) fn close(self) -> Result<String, String> {
        self.stop.store(true, Ordering::Relaxed);
        let tried = self.writer.join().map_err(|_| "the writer of the ledger panicked")?;
        let acknowledged = self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner);
        for (at, node) in self.nodes.iter().enumerate() {
            let kept = read(node)?;
            if let Some((number, offset)) =
                acknowledged.iter().find(|(number, offset)| kept.get(offset) != Some(*number))
            {
                let there = kept.get(offset);
                return Err(format!(
                    "n{at}: {number} was acknowledged at offset {offset}, where {there:?} is"
                ));
            }
            let mut numbers: Vec<_> = kept.values().collect();
            numbers.sort_unstable();
            if let Some(twice) = numbers.windows(2).find(|pair| pair[0] == pair[1]) {
                return Err(format!("n{at}: {} was appended once and is there twice", twice[0]));
            }
        }
        Ok(format!("{} of {tried} appends acknowledged, all there", acknowledged.len()))
    }
}

fn append(node: &Admin, number: u64) -> Result<u64, String> {
    let body = format!(r#"{{"log":"{LOG}","entries":[{{"encoding":"json","payload":{number}}}]}}"#);
    let answer = node.ask("POST", "/v1/logs/append", &body, PATIENCE)?;
    answer["first"].as_u64().ok_or_else(|| format!("no offset: {answer}"))
}

/// Offset and number of each entry.
fn read(node: &Admin) -> Result<BTreeMap<u64, u64>, String> {
    let mut kept = BTreeMap::new();
    loop {
        let from = kept.last_key_value().map_or(0, |(last, _)| last + 1);
        let page = node.ask("GET", &format!("/v1/logs/read?name={LOG}&from={from}"), "", PATIENCE)?;
        let page = page.as_array().filter(|page| !page.is_empty());
        let Some(page) = page else { return Ok(kept) };
        for entry in page {
            let number = entry["payload"].as_str().and_then(|number| number.parse().ok());
            let (Some(offset), Some(number)) = (entry["offset"].as_u64(), number) else {
                return Err(format!("this was never appended: {entry}"));
            };
            kept.insert(offset, number);
        }
    }
}
