//! Scenarios that disrupt the paths of a direct pair and a relayed pair.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use super::stream::{Pair, Stream};
use super::testbed::{TIMEOUT, Testbed};
use crate::figure::Figure;
use crate::internet::Site;

/// Duration of the traffic before a fault, and after it. The latter outlasts a suspicion.
const BEFORE_FAULT: Duration = Duration::from_secs(2);
const AFTER_FAULT: Duration = Duration::from_secs(15);

/// Longest acceptable interruption if another relay is ready, and if the nodes must find a new path.
const FAILOVER_MAX: Duration = Duration::from_secs(3);
const RECOVERY_MAX: Duration = Duration::from_secs(10);

const MAPPING_TIMEOUT: Duration = Duration::from_secs(25);

pub(super) fn flushed_mappings(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let pairs = Pair::start_both(testbed, |_| Ok(()))?;
    let flush = || pairs.iter().flat_map(|pair| &pair.sites).try_for_each(Site::flush_mappings);
    let mut figures = across_fault(&open_streams(&pairs)?, RECOVERY_MAX, flush)?;
    figures.extend([is_direct(&pairs[0]), testbed.false_deaths(None)?]);
    Ok(figures)
}

pub(super) fn short_mappings(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let pairs = Pair::start_both(testbed, |site| site.set_mapping_timeout(MAPPING_TIMEOUT.as_secs()))?;
    let idle = MAPPING_TIMEOUT * 2;
    thread::sleep(idle);
    let mut figures = Vec::new();
    for pair in &pairs {
        let started = Instant::now();
        pair.sender.call(&pair.receiver, 1)?;
        let label = format!("{} pair: first call after {idle:?} without one", pair.path);
        figures.push(Figure::within(label, started.elapsed(), Duration::from_secs(1)));
    }
    figures.extend([is_direct(&pairs[0]), testbed.false_deaths(None)?]);
    Ok(figures)
}

pub(super) fn small_mtu(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    const CALLS: usize = 10;
    testbed.internet.mtu = 1_280;
    testbed.start_relays(2)?;
    let pairs = Pair::start_both(testbed, |_| Ok(()))?;
    let mut figures = Vec::new();
    for pair in &pairs {
        let answered = (0..CALLS).filter(|_| pair.sender.call(&pair.receiver, 200_000).is_ok()).count();
        figures.push(Figure::all(format!("{} pair: calls of 200 kB answered", pair.path), answered, CALLS));
    }
    figures.extend([is_direct(&pairs[0]), testbed.false_deaths(None)?]);
    Ok(figures)
}

pub(super) fn address_change(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(2)?;
    let pairs = Pair::start_both(testbed, |_| Ok(()))?;
    let streams = open_streams(&pairs)?;
    let mut figures = Vec::new();
    for (side, name) in ["sender", "receiver"].into_iter().enumerate() {
        let change = || pairs.iter().try_for_each(|pair| pair.sites[side].change_address());
        figures.push(Figure::measured("fault: new address", name));
        figures.extend(across_fault(&streams, RECOVERY_MAX, change)?);
        figures.push(is_direct(&pairs[0]));
    }
    figures.push(testbed.false_deaths(None)?);
    Ok(figures)
}

pub(super) fn killed_relay(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(3)?;
    let pairs = Pair::start_both(testbed, |_| Ok(()))?;
    let [_, relayed] = &pairs;
    let mut killed = None;
    let kill = || {
        killed = relayed.sender.wait_for_path(&relayed.receiver, "relayed", TIMEOUT)?.via;
        let relay = testbed.mesh.nodes.iter_mut().find(|node| Some(&node.id) == killed.as_ref());
        relay.ok_or("the relayed pair reports no relay")?.kill()
    };
    let mut figures = across_fault(&open_streams(&pairs)?, FAILOVER_MAX, kill)?;
    figures.push(testbed.false_deaths(killed.as_deref())?);
    Ok(figures)
}

pub(super) fn restarted_relay(testbed: &mut Testbed) -> Result<Vec<Figure>, String> {
    testbed.start_relays(1)?;
    let pairs = Pair::start_both(testbed, |_| Ok(()))?;
    let relay = &mut testbed.mesh.nodes[0];
    let restart = || relay.kill().and_then(|()| relay.start(None));
    let mut figures = across_fault(&open_streams(&pairs)?, RECOVERY_MAX, restart)?;
    figures.push(testbed.false_deaths(Some(&testbed.mesh.nodes[0].id))?);
    Ok(figures)
}

fn open_streams(pairs: &[Pair]) -> Result<Vec<Stream<'_>>, String> {
    pairs.iter().map(Stream::open).collect()
}

/// Injects `fault` while the streams are running.
fn across_fault(
    streams: &[Stream<'_>],
    gap_max: Duration,
    fault: impl FnOnce() -> Result<(), String>,
) -> Result<Vec<Figure>, String> {
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let threads: Vec<_> =
            streams.iter().map(|stream| scope.spawn(move || stream.measure(stop, gap_max))).collect();
        thread::sleep(BEFORE_FAULT);
        let injected = fault().inspect(|()| thread::sleep(AFTER_FAULT));
        stop.store(true, Relaxed);
        let figures = threads.into_iter().flat_map(|thread| thread.join().expect("a stream does not panic"));
        injected.map(|()| figures.collect())
    })
}

fn is_direct(pair: &Pair) -> Figure {
    let is_direct = pair.sender.wait_for_path(&pair.receiver, "direct", RECOVERY_MAX).is_ok();
    let path = pair.sender.path_to(&pair.receiver).map_or_else(|| "none".to_owned(), |path| path.kind);
    Figure::new("direct pair: path afterwards", path, "direct", is_direct)
}
