//! The sites and faults that a seed chooses, and the bugs that can be planted.

use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// Average time between the beginnings of two faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(5);

/// Time in which an undisturbed board enrols and becomes current.
const SETUP_TIME: Duration = Duration::from_secs(15);

/// Time within which a fault follows the event that it is meant to interrupt.
const INTERRUPTION_WINDOW: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum FleetFault {
    /// A site's uplink is down
    Cut,
    /// The same, for long enough to require an alert
    Absence,
    /// A board's card is nearly full, for long enough to require an alert
    FullDisk,
    /// An uplink loses a fifth of its packets
    Lossy,
    /// A board loses its unsynced writes
    PowerCut,
    /// The server is stopped in order
    ServerRestart,
    /// The server loses its unsynced writes
    ServerPowerCut,
    /// A second board asks for a site's name
    NameClash,
    /// A board dies, and a new one replaces it
    Replace,
    /// A working board is marked and stopped, and a new one replaces it
    Swap,
    /// A working board is stopped before it is marked
    SwapUnmarked,
    /// A new board starts while the marked one keeps running
    Overlap,
    /// The server gives a site another name
    Rename,
    /// A copy of a board's card starts on other hardware
    Clone,
    /// The same, while the original is off for 45 s
    CloneWhileOff,
    /// The file gets new users and settings, which may need a restart
    Change,
    /// For a while, the file has a setting that cuts sites off, in stages of one site
    HarmfulChange,
}

/// Misbehaviour behind the checker's back, for which the product needs no code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum PlantedBug {
    /// Sites that are reported as current keep their first exports
    StaleSettings,
    /// Each site gets the users of all the others
    LeakUsers,
    /// All sites get a change at once
    IgnoreStages,
    /// Any board can take a name that is in use
    GiveNameAway,
    /// The server loses the file when it restarts
    ForgetFile,
    /// The server reports no lost commands when it retires a board
    HideLosses,
    /// All commands go to the first site
    MisrouteCommands,
    /// A clone that counts as refused delivers its readings
    AdmitClones,
    /// The sites do not report changes of their health
    MuteSites,
    /// The server waits an hour before it reports a site as offline
    DelayAlerts,
    /// The server reports a site as offline after a second
    RushAlerts,
    /// A card stays full when its fault has ended
    KeepAlerts,
}

#[derive(Clone, Copy)]
pub(super) struct PlannedFault {
    pub(super) number: usize,
    pub(super) kind: FleetFault,
    pub(super) site: usize,
    pub(super) start: Duration,
    pub(super) length: Duration,
    /// Determines the details, independently of the other faults.
    pub(super) seed: u64,
}

pub(super) struct Plan {
    /// The time at which each site's board is first switched on.
    pub(super) first_starts: Vec<Duration>,
    pub(super) faults: Vec<PlannedFault>,
    pub(super) duration: Duration,
}

impl Plan {
    pub(super) fn new(seed: u64, kinds: &[FleetFault], duration: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(!seed);
        let first_starts: Vec<_> =
            (0..rng.random_range(3..=4)).map(|_| duration.mul_f64(rng.random_range(0.0..0.3))).collect();
        let mut faults: Vec<PlannedFault> = Vec::new();
        for number in 0..duration.div_duration_f64(FAULT_INTERVAL).ceil() as usize {
            let kind = *kinds.choose(&mut rng).expect("there is a kind of fault");
            let site = rng.random_range(0..first_starts.len());
            // Enrolments and changes are brief, so evenly spread faults would rarely hit one.
            let event = match (rng.random_range(0..4), faults.iter().rfind(|it| it.kind.is_change())) {
                // Stages apply only to sites that have settings.
                _ if kind == FleetFault::HarmfulChange => {
                    SETUP_TIME + duration.mul_f64(rng.random_range(0.3..0.8))
                }
                (0, _) if !kind.is_change() => first_starts[site].saturating_sub(INTERRUPTION_WINDOW / 4),
                (1 | 2, Some(change)) => change.start,
                _ => duration.mul_f64(rng.random()),
            };
            let start = event + INTERRUPTION_WINDOW.mul_f64(rng.random());
            let length = Duration::from_millis(rng.random_range(1_000..30_000));
            faults.push(PlannedFault { number, kind, site, start, length, seed: rng.random() });
        }
        Self { first_starts, faults, duration }
    }
}

impl FleetFault {
    const fn is_change(self) -> bool {
        matches!(self, Self::Change | Self::HarmfulChange)
    }
}

impl PlantedBug {
    pub(super) const fn revealing_faults(self) -> &'static [FleetFault] {
        match self {
            Self::StaleSettings | Self::LeakUsers => &[FleetFault::Change],
            Self::IgnoreStages => &[FleetFault::HarmfulChange],
            Self::GiveNameAway => &[FleetFault::NameClash],
            Self::AdmitClones => &[FleetFault::CloneWhileOff],
            Self::HideLosses => &[FleetFault::SwapUnmarked],
            Self::MisrouteCommands => &[FleetFault::Lossy],
            Self::ForgetFile => &[FleetFault::ServerRestart],
            Self::MuteSites | Self::KeepAlerts => &[FleetFault::FullDisk],
            Self::DelayAlerts => &[FleetFault::Absence],
            Self::RushAlerts => &[FleetFault::PowerCut],
        }
    }
}
