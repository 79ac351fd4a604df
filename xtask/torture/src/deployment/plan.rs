//! The nodes and faults that a seed chooses.

use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::history::{CLOUD, HostIndex, Place, SERVER};

/// Share of the runs that have a certain staged fault besides their random ones.
const STAGED_SHARE: f64 = 0.3;

/// Average time between the beginnings of two faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum DeploymentFault {
    /// A site's uplink is down
    Cut,
    /// An uplink has 300 ms each way and 128 kbit/s
    Slow,
    /// An uplink has 300 ms each way and 10 % loss
    Lossy,
    /// An uplink fails every few seconds, and its router forgets its mappings
    Flap,
    /// A running node's clock is wrong by up to six hours, and then corrected
    Clock,
    /// A node starts with a wrong clock, or a site in 1970
    ClockAtStart,
    /// A disk has little or no room
    FullDisk,
    /// A node starts on such a disk
    FullAtStart,
    /// A node is stopped in order
    Restart,
    /// A node is killed
    Kill,
    /// A node loses its unsynced writes
    PowerCut,
    /// A new site joins
    Join,
    /// A site's board dies, and a new one takes over its scope
    Replace,
    /// A site's board dies, and is retired
    Retire,
    /// A node is restored from a backup
    Restore,
    /// A site crashes just after its hub has got a backlog and a newer message
    CrashAfterBacklog,
    /// A site and the server have wrong clocks, the site restarts, and the server is corrected first
    BothClocks,
    /// The free space on a busy site's card keeps changing, behind a slow uplink
    NearlyFull,
}

impl DeploymentFault {
    /// Returns whether it stages a coincidence that random faults would rarely produce.
    const fn is_staged(self) -> bool {
        matches!(self, Self::CrashAfterBacklog | Self::BothClocks | Self::NearlyFull)
    }
}

#[derive(Clone, Copy)]
pub(super) struct PlannedFault {
    pub(super) number: usize,
    pub(super) kind: DeploymentFault,
    pub(super) host: HostIndex,
    pub(super) start: Duration,
    pub(super) length: Duration,
    /// Determines the details, independently of the other faults.
    pub(super) seed: u64,
}

pub(super) struct Plan {
    /// Ordered by site.
    pub(super) places: Vec<Place>,
    pub(super) faults: Vec<PlannedFault>,
    pub(super) duration: Duration,
}

impl Plan {
    pub(super) fn new(seed: u64, kinds: &[DeploymentFault], duration: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(!seed);
        let mut plan = Self { places: Vec::new(), faults: Vec::new(), duration };
        for site in CLOUD..=rng.random_range(3..=5) {
            for number in 0..=usize::from(rng.random_bool(0.2)) {
                plan.places.push(Place { site, number, has_clock: site == CLOUD || rng.random() });
            }
        }
        let (staged, random): (Vec<DeploymentFault>, Vec<_>) =
            kinds.iter().partition(|kind| kind.is_staged());
        // Some kinds hide the effects of others, so each run omits most.
        let count = rng.random_range(3..8);
        let random: Vec<_> = random.sample(&mut rng, count).copied().collect();
        let random_faults = duration.div_duration_f64(FAULT_INTERVAL).ceil() as usize;
        for number in 0..random_faults {
            if let Some(kind) = random.choose(&mut rng).or_else(|| staged.choose(&mut rng)) {
                plan.add(number, *kind, &mut rng);
            }
        }
        for (number, kind) in (random_faults..).zip(staged) {
            if rng.random_bool(STAGED_SHARE) {
                plan.add(number, kind, &mut rng);
            }
        }
        plan
    }

    fn add(&mut self, number: usize, kind: DeploymentFault, rng: &mut StdRng) {
        let Some(host) = self.choose_host(kind, rng) else { return };
        let start = self.duration.mul_f64(rng.random());
        let length = Duration::from_millis(rng.random_range(1_000..40_000));
        self.faults.push(PlannedFault { number, kind, host, start, length, seed: rng.random() });
    }

    pub(super) fn sites(&self) -> usize {
        self.places.last().map_or(0, |place| place.site)
    }

    pub(super) fn joins_late(&self, host: HostIndex) -> bool {
        self.has(DeploymentFault::Join, host)
    }

    pub(super) fn has(&self, kind: DeploymentFault, host: HostIndex) -> bool {
        self.faults.iter().any(|fault| fault.kind == kind && fault.host == host)
    }

    /// Prefers the first server and the last site, so that faults overlap. The first site is there throughout.
    fn choose_host(&self, kind: DeploymentFault, rng: &mut StdRng) -> Option<HostIndex> {
        use DeploymentFault::*;
        let is_eligible = |host: &HostIndex| match kind {
            Cut | Slow | Lossy | Flap | Replace | BothClocks | NearlyFull => self.places[*host].site != CLOUD,
            // The hub uses the last gateway of its site.
            CrashAfterBacklog => {
                let site = self.places[*host].site;
                site != CLOUD && self.places.get(host + 1).is_none_or(|next| next.site != site)
            }
            Join | Retire => {
                self.places[*host].site > 1
                    && !self.faults.iter().any(|it| it.kind == kind && it.host == *host)
            }
            _ => true,
        };
        let last = self.places.len() - 1;
        (0..=last).chain([SERVER, SERVER, last, last, last]).filter(is_eligible).choose(rng)
    }
}
