//! Counts this process's disk writes by purpose, as the kernel accounts them. Only Linux reports them.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::sys::IoCounters;

static BY_PURPOSE: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

/// Runs blocking `work`, and attributes the disk writes that it causes to `purpose`. Calls must not be nested.
pub fn attribute<T>(purpose: &'static str, work: impl FnOnce() -> T) -> T {
    let Some(mut counters) = IoCounters::of("thread-self") else { return work() };
    let before = counters.write_bytes();
    let result = work();
    if let Some((before, after)) = before.zip(counters.write_bytes()) {
        *BY_PURPOSE.lock().entry(purpose).or_default() += after.saturating_sub(before);
    }
    result
}

/// Returns the bytes written so far by purpose, with the rest under `other`. Empty if the system does not report them.
pub fn by_purpose() -> Vec<(&'static str, u64)> {
    let mut all: Vec<_> = BY_PURPOSE.lock().iter().map(|(purpose, bytes)| (*purpose, *bytes)).collect();
    let Some(total) = IoCounters::of("self").and_then(|mut it| it.write_bytes()) else { return Vec::new() };
    all.push(("other", total.saturating_sub(all.iter().map(|(_, bytes)| bytes).sum())));
    all
}
