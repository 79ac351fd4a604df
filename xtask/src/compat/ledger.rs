//! Log appends during an upgrade. Every acknowledged entry must end up at its offset, exactly once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::admin::Admin;

const LOG: &str = "ledger";

/// Timeout for a single append or read.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between appends.
const INTERVAL: Duration = Duration::from_millis(20);

/// A background writer that appends consecutive numbers through each node in turn.
pub(super) struct Ledger {
    nodes: Vec<Admin>,
    stop: Arc<AtomicBool>,
    /// Offsets of the acknowledged entries, keyed by their number.
    acknowledged: Arc<Mutex<BTreeMap<u64, u64>>>,
    writer: thread::JoinHandle<u64>,
}

impl Ledger {
    /// Starts the writer.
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
                    // Appends fail while a node is being replaced. A number is never retried.
                    if let Ok(offset) = append(node, tried) {
                        acknowledged.lock().unwrap_or_else(PoisonError::into_inner).insert(tried, offset);
                    }
                    tried += 1;
                    thread::sleep(INTERVAL);
                }
                tried
            }
        });
        Self { nodes, stop, acknowledged, writer }
    }

    /// Stops the writer and checks the log of every node against the acknowledged entries. Returns a summary.
    pub(super) fn close(self) -> Result<String, String> {
        self.stop.store(true, Ordering::Relaxed);
        let tried = self.writer.join().map_err(|_| "the writer of the ledger panicked")?;
        let acknowledged = self.acknowledged.lock().unwrap_or_else(PoisonError::into_inner);
        for (at, node) in self.nodes.iter().enumerate() {
            let entries = read(node)?;
            if let Some((number, offset)) =
                acknowledged.iter().find(|(number, offset)| entries.get(offset) != Some(*number))
            {
                let there = entries.get(offset);
                return Err(format!(
                    "n{at}: {number} was acknowledged at offset {offset}, but that offset holds {there:?}"
                ));
            }
            let mut numbers: Vec<_> = entries.values().collect();
            numbers.sort_unstable();
            if let Some(twice) = numbers.windows(2).find(|pair| pair[0] == pair[1]) {
                return Err(format!("n{at}: {} was appended once but appears twice", twice[0]));
            }
        }
        Ok(format!("{} of {tried} appends acknowledged, none lost", acknowledged.len()))
    }
}

fn append(node: &Admin, number: u64) -> Result<u64, String> {
    let body = format!(r#"{{"log":"{LOG}","entries":[{{"encoding":"json","payload":{number}}}]}}"#);
    let answer = node.request("POST", "/v1/logs/append", &body, TIMEOUT)?;
    answer["first"].as_u64().ok_or_else(|| format!("no offset: {answer}"))
}

/// Reads the whole log as a map from offset to number.
fn read(node: &Admin) -> Result<BTreeMap<u64, u64>, String> {
    let mut entries = BTreeMap::new();
    loop {
        let from = entries.last_key_value().map_or(0, |(last, _)| last + 1);
        let page = node.request("GET", &format!("/v1/logs/read?name={LOG}&from={from}"), "", TIMEOUT)?;
        let page = page.as_array().filter(|page| !page.is_empty());
        let Some(page) = page else { return Ok(entries) };
        for entry in page {
            let number = entry["payload"].as_str().and_then(|number| number.parse().ok());
            let (Some(offset), Some(number)) = (entry["offset"].as_u64(), number) else {
                return Err(format!("unexpected log entry: {entry}"));
            };
            entries.insert(offset, number);
        }
    }
}
