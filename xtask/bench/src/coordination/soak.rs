//! Soak test that checks whether the group keeps its leader under sustained writes and disk stalls.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use macula::testing::{Injected, RedbStore};
use parking_lot::Mutex;
use rand::RngExt as _;
use redb::StorageBackend;
use redb::backends::FileBackend;

use super::group::Group;
use super::member::{Request, Status};
use super::{WriteStats, shown};

/// Duration of a stall.
const STALL_MILLIS: std::ops::Range<u64> = 100..1_000;

/// Interval between stalls.
const PAUSE_MILLIS: std::ops::Range<u64> = 1_000..10_000;

/// Number of disk stalls in this process.
pub(crate) type Stalls = Arc<AtomicU64>;

/// Returns node overrides that store the Raft log on a stalling disk.
pub(crate) fn injected(dir: &Path, stalls: Stalls) -> Injected {
    let file = dir.join("stalling.redb");
    let open = move |options, metrics| {
        let disk =
            std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&file);
        let disk = disk.expect("the benchmark directory is writable");
        let file = FileBackend::new(disk).expect("the file is not locked by another process");
        let next = Mutex::new(Instant::now());
        RedbStore::on_backend(Disk { file, next, stalls }, options, metrics)
    };
    Injected { store: Some(Box::new(open)), ..Injected::default() }
}

/// A storage backend with occasional slow syncs, like a disk shared with other workloads.
#[derive(Debug)]
struct Disk {
    file: FileBackend,
    /// Time of the next stall.
    next: Mutex<Instant>,
    stalls: Stalls,
}

impl Disk {
    fn stall(&self) {
        let mut next = self.next.lock();
        if Instant::now() < *next {
            return;
        }
        let mut rng = rand::rng();
        // tidy: allow(sleep): the fault that is injected
        sleep(Duration::from_millis(rng.random_range(STALL_MILLIS)));
        *next = Instant::now() + Duration::from_millis(rng.random_range(PAUSE_MILLIS));
        self.stalls.fetch_add(1, Relaxed);
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.stall();
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write(offset, data)
    }
}

/// Runs `clients` writers for `span`, and prints the throughput and the number of leader elections.
pub(crate) fn measure(dir: &Path, clients: usize, span: Duration) -> Result<(), String> {
    let mut group = Group::start(dir, &["--stalls"])?;
    group.settle()?;
    let before = group.status()?;
    let stats: WriteStats = group.client.request(&Request::Write(clients, span.as_secs_f64()))?;
    let after = group.status()?;
    let term = |status: &[Status]| status.iter().map(|one| one.term).max().unwrap_or(0);
    let elections = term(&after) - term(&before);
    let stalls: u64 = after.iter().zip(&before).map(|(after, before)| after.stalls - before.stalls).sum();
    println!(
        "{:.0} s, {clients} clients, {stalls} syncs stalled for up to 1 s: {elections} elections",
        stats.seconds
    );
    println!("  {}", shown(&stats, None));
    Ok(())
}
