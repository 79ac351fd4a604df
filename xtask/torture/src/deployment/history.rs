//! The record of a run: the clients' observations, and the periods of faults. Times are those of the simulation.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::plan::DeploymentFault;

pub(super) type HostIndex = usize;
pub(super) type SiteIndex = usize;
pub(super) type ClientIndex = usize;

/// A message's index in [`History::messages`], which is also its payload.
pub(super) type MessageIndex = usize;

/// The site of the servers.
pub(super) const CLOUD: SiteIndex = 0;

/// The server with the clients, the durable subscription and the capture.
pub(super) const SERVER: HostIndex = 0;

/// Message Expiry Interval of the topics that [expire](Topic::expires).
pub(super) const LIFETIME: Duration = Duration::from_secs(10);

/// The position of a node, which outlasts its machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Place {
    pub(super) site: SiteIndex,
    /// Counts the nodes of one site.
    pub(super) number: usize,
    /// Whether the machine has a hardware clock.
    pub(super) has_clock: bool,
}

/// The job of a client. All sites use the same client identifiers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Publishes at a site, and has a will.
    Sensor,
    /// Subscribes to all topics of its site.
    Hub,
    /// Subscribes to commands, and sleeps.
    Valve,
    /// Publishes commands at the server.
    Control,
    /// The server's persistent session.
    Backend,
    /// The server's durable subscription.
    Archive,
    /// The server's captured log.
    Capture,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Topic {
    Reading,
    Alert,
    State,
    /// Has a message for each connection of the sensor, and its will.
    Status,
    Motion,
    Scene,
    Command,
    Pulse,
    Setpoint,
    /// A command from a device, which the policy forbids.
    Forged,
}

#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) publisher: ClientIndex,
    /// The scope of the topic.
    pub(super) site: SiteIndex,
    pub(super) topic: Topic,
    pub(super) qos: u8,
    /// The times of all transmissions. A will is sent with its CONNECT.
    pub(super) sent: Vec<Duration>,
    /// For a will, the time at which its client vanished from a running gateway.
    pub(super) acknowledged: Option<Duration>,
    pub(super) refused: Option<Duration>,
    pub(super) is_will: bool,
    /// Whether it is empty, and so clears a retained value.
    pub(super) clears: bool,
}

#[derive(Clone, Debug)]
pub(super) struct ClientRecord {
    pub(super) role: Role,
    pub(super) host: HostIndex,
    /// The QoS of its subscriptions.
    pub(super) qos: u8,
    pub(super) connections: Vec<Connection>,
    pub(super) deliveries: Vec<Delivery>,
}

#[derive(Clone, Debug)]
pub(super) struct Connection {
    /// From the CONNECT, and open-ended while it lasts.
    pub(super) period: Range<Duration>,
    /// The time of the last SUBACK, or of the CONNACK if there is none.
    pub(super) ready: Option<Duration>,
    pub(super) has_session: bool,
    pub(super) ending: Option<Ending>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    /// The client sent DISCONNECT.
    Orderly,
    /// The client closed the connection.
    Vanished,
    /// The gateway closed the connection, or its process ended.
    Closed,
}

#[derive(Clone, Debug)]
pub(super) struct Delivery {
    pub(super) message: MessageIndex,
    pub(super) at: Duration,
    /// The topic as the client saw it.
    pub(super) topic: String,
    /// Whether it is a retained value for a new subscription.
    pub(super) is_replay: bool,
    pub(super) time: Option<StatedTime>,
}

/// A time of publication, in seconds since the start of the run.
#[derive(Clone, Copy, Debug)]
pub(super) struct StatedTime {
    pub(super) seconds: f64,
    pub(super) is_uncertain: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Disturbance {
    pub(super) host: HostIndex,
    pub(super) condition: Condition,
    /// Open-ended while it lasts.
    pub(super) period: Range<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// The uplink is down or impaired.
    BadUplink,
    WrongClock,
    /// The clock is so wrong that no certificate is valid.
    UnsetClock,
    FullDisk,
    /// The node is new, and has yet to get the policy.
    Enrolling,
    Stopped,
    Crashed,
    /// The node is down, and its disk is destroyed.
    Destroyed,
    /// The node is down, and returns as it was at this time.
    Restored(Duration),
}

/// An entry of `durable losses` that `health` has warned about.
#[derive(Clone, Debug)]
pub(super) struct ReportedLoss {
    pub(super) reporter: HostIndex,
    /// The node of the destination.
    pub(super) owner: HostIndex,
    pub(super) name: String,
    pub(super) messages: usize,
}

#[derive(Default, Debug)]
pub(super) struct History {
    pub(super) places: Vec<Place>,
    pub(super) clients: Vec<ClientRecord>,
    pub(super) messages: Vec<Message>,
    pub(super) disturbances: Vec<Disturbance>,
    /// The time at which each destroyed node was retired, by the index of its disturbance.
    pub(super) retirements: BTreeMap<usize, Duration>,
    /// The seconds by which each wrong clock was ahead.
    pub(super) clock_errors: Vec<(HostIndex, f64)>,
    /// The faults that took effect.
    pub(super) faults: Vec<DeploymentFault>,
    /// The losses that the nodes list at the end.
    pub(super) losses: Vec<ReportedLoss>,
    /// The losses that nodes listed just before their disks were lost.
    pub(super) former_losses: Vec<ReportedLoss>,
    /// The values that a new subscription gets at each gateway at the end, by topic.
    pub(super) retained: BTreeMap<HostIndex, BTreeMap<String, MessageIndex>>,
    pub(super) failures: Vec<String>,
}

impl Role {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Sensor => "sensor",
            Self::Hub => "hub",
            Self::Valve => "valve",
            Self::Control => "control",
            Self::Backend => "backend",
            Self::Archive => "archive",
            Self::Capture => "readings",
        }
    }

    pub(super) const fn uses_mqtt(self) -> bool {
        !matches!(self, Self::Archive | Self::Capture)
    }
}

impl Topic {
    pub(super) const RETAINED: [Self; 4] = [Self::State, Self::Status, Self::Scene, Self::Setpoint];

    const fn path(self) -> &'static str {
        match self {
            Self::Reading => "meter/reading",
            Self::Alert => "meter/alert",
            Self::State => "meter/state",
            Self::Status => "meter/status",
            Self::Motion => "home/motion",
            Self::Scene => "home/scene",
            Self::Command => "command/open",
            Self::Pulse => "command/pulse",
            Self::Setpoint => "command/setpoint",
            Self::Forged => "command/forged",
        }
    }

    /// Returns the name that clients at `viewer` use for this topic of `site`.
    pub(super) fn name(self, site: SiteIndex, viewer: SiteIndex) -> String {
        let path = self.path();
        if viewer == CLOUD { format!("sites/{}/{path}", scope_name(site)) } else { path.to_owned() }
    }

    pub(super) const fn is_exported(self) -> bool {
        matches!(self, Self::Reading | Self::Alert | Self::State | Self::Status)
    }

    pub(super) const fn is_imported(self) -> bool {
        matches!(self, Self::Command | Self::Pulse | Self::Setpoint)
    }

    pub(super) const fn expires(self) -> bool {
        matches!(self, Self::Alert | Self::Pulse)
    }
}

impl Condition {
    pub(super) const fn is_down(self) -> bool {
        matches!(self, Self::Stopped | Self::Crashed) || self.loses_disk()
    }

    pub(super) const fn loses_disk(self) -> bool {
        matches!(self, Self::Destroyed | Self::Restored(_))
    }
}

impl Message {
    pub(super) const fn new(publisher: ClientIndex, site: SiteIndex, topic: Topic, qos: u8) -> Self {
        Self {
            publisher,
            site,
            topic,
            qos,
            sent: Vec::new(),
            acknowledged: None,
            refused: None,
            is_will: false,
            clears: false,
        }
    }
}

impl Connection {
    pub(super) const fn opened(at: Duration) -> Self {
        Self { period: at..Duration::MAX, ready: None, has_session: false, ending: None }
    }
}

impl History {
    pub(super) fn add_client(&mut self, role: Role, host: HostIndex) -> ClientIndex {
        self.clients.push(ClientRecord {
            role,
            host,
            qos: 2,
            connections: Vec::new(),
            deliveries: Vec::new(),
        });
        self.clients.len() - 1
    }

    /// Returns the time at which a host was restored from a backup that a wrong clock had dated, if it was.
    pub(super) fn misdated_restore(&self, host: HostIndex) -> Option<Duration> {
        let own = || self.disturbances.iter().filter(|it| it.host == host);
        let was_wrong = |at| own().any(|it| it.condition == Condition::WrongClock && it.period.contains(&at));
        own()
            .find(|it| matches!(it.condition, Condition::Restored(at) if was_wrong(at)))
            .map(|it| it.period.start)
    }

    pub(super) fn describe_faults(&self) -> String {
        let describe = |Disturbance { host, condition, period }: &Disturbance| {
            let end = if period.end == Duration::MAX {
                "the end".to_owned()
            } else {
                format!("{:.2?}", period.end)
            };
            format!("  {}: {condition:?} from {:.2?} to {end}\n", self.places[*host], period.start)
        };
        self.disturbances.iter().map(describe).collect()
    }
}

pub(super) const fn scope_name(site: SiteIndex) -> &'static str {
    ["server", "shop", "van", "barn", "mill", "pier"][site]
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", scope_name(self.site), if self.number == 0 { "" } else { "2" })
    }
}
