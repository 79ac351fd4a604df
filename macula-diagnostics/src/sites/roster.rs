//! This node's memory of the other nodes, which outlasts their membership. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use macula_membership::names::{check_name, claimed_name, configured_tags, version_of};
use macula_membership::{Member, MemberState, Tags};
use macula_proto::sort::CollectTree as _;
use macula_proto::{NodeId, UnixMillis};
use macula_transport::is_global;
use macula_trust::succession::Succession;
use serde::{Deserialize, Serialize};

/// Maximum number of entries. At the limit, retired nodes are forgotten first, and then new nodes are not recorded.
const ENTRIES_MAX: usize = 16_384;

const FILE_VERSION: u32 = 1;

/// Time for which a [`ReplacementWarning`] is reported.
const WARNING_LIFETIME_MS: u64 = 24 * 60 * 60 * 1_000;

/// A site's answer to a status query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SiteReport {
    /// Time of the answer in Unix milliseconds, by the clock of the node that asked.
    pub at_ms: u64,
    /// The site's overall health.
    pub health: SiteHealth,
    /// Names of the health checks that report a warning or a failure.
    pub failed_checks: Vec<String>,
    /// The messages that wait in the site's outbox for other nodes.
    pub outbox: BacklogSize,
    /// Names of the plugins that cannot start their latest version, or keep failing.
    pub failing_plugins: Vec<String>,
    /// Free space on the disk of the site's data directory.
    pub disk_free_bytes: Option<u64>,
    /// Memory that is available to programs on the site's machine. Only Linux reports it.
    pub memory_free_bytes: Option<u64>,
    /// Number of clients that are connected to the site's gateway.
    pub clients: u64,
    /// Number of messages in the site's list of losses.
    pub lost_messages: u64,
    /// Seconds from the last message of the site's MQTT clients to the answer. `None` if there was none since its start.
    pub quiet_secs: Option<u64>,
    /// Number of messages that wait in the sessions of the site's disconnected clients. `None` from release 0.4.0 and earlier.
    pub session_messages: Option<u64>,
}

impl SiteReport {
    /// Returns the status of the monitoring node itself. The silence of its sites is their problem, until it is
    /// [cut off](SiteStatus::CutOff).
    #[doc(hidden)]
    pub fn status_of_monitor(&self) -> SiteStatus {
        match self.health {
            SiteHealth::Degraded if self.failed_checks == [crate::health::name::MESH] => SiteStatus::Healthy,
            health => health.into(),
        }
    }
}

/// The overall health of a site, without the reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SiteHealth {
    /// All health checks pass.
    #[default]
    Healthy,
    /// A check reports a warning.
    Degraded,
    /// A check has failed.
    Unhealthy,
}

/// A site's condition, with a grace period that makes it suitable for alerts. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum SiteStatus {
    /// The site is online, and has reported no problem.
    Healthy,
    /// A health check warns, or one of the site's nodes is offline.
    Degraded,
    /// A health check has failed.
    Unhealthy,
    /// The site has been silent for `fleet.offline_after`.
    Offline,
    /// This node has lost all its sites at once.
    CutOff,
}

impl From<SiteHealth> for SiteStatus {
    fn from(health: SiteHealth) -> Self {
        match health {
            SiteHealth::Healthy => Self::Healthy,
            SiteHealth::Degraded => Self::Degraded,
            SiteHealth::Unhealthy => Self::Unhealthy,
        }
    }
}

impl SiteStatus {
    /// Returns the status of a site with two nodes, which is offline only if both are.
    #[doc(hidden)]
    #[must_use]
    pub fn combined(self, other: Self) -> Self {
        match self.max(other) {
            Self::Offline => self.min(other).max(Self::Degraded),
            worse => worse,
        }
    }

    /// Returns the status in lower case, such as `cut_off`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
            Self::Offline => "offline",
            Self::CutOff => "cut_off",
        }
    }
}

/// The total size of several backlogs. A message counts once for each subscription that waits for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BacklogSize {
    /// Number of messages.
    pub messages: u64,
    /// Size of the messages in bytes.
    pub bytes: u64,
}

/// The details that a node had when it was last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Sighting {
    pub name: Option<String>,
    pub version: Option<String>,
    pub address: Option<IpAddr>,
    #[serde(skip_serializing_if = "Tags::is_empty")]
    pub tags: Tags,
    pub at_ms: Option<u64>,
    /// Whether the node may have been seen later, without a record of it.
    pub is_approximate: bool,
    pub has_left: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Entry {
    pub sighting: Sighting,
    pub report: Option<SiteReport>,
    /// The boards that have had the node's key. Only servers record them.
    pub succession: Succession,
    pub warnings: Vec<ReplacementWarning>,
    /// The node's state while it is alive or suspect.
    pub presence: Option<MemberState>,
    /// Whether the node has had a certificate. Other nodes are forgotten with their membership.
    pub is_enrolled: bool,
    /// Whether the file lacks a change other than the time of the sighting and the report.
    has_changed: bool,
}

/// A warning that a replaced board may have had undelivered messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct ReplacementWarning {
    message: String,
    at_ms: u64,
}

/// The importance of the changes that the file lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub enum Unsaved {
    #[default]
    Nothing,
    /// A node has come or gone, or has another address, version or tag.
    Presence,
    /// A node is new or has another name.
    Identity,
    /// A site has a clone or a warning, which a crash must not erase.
    Incident,
}

/// The circumstances of a write, which determine how accurate its times will be when they are loaded.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Occasion {
    /// Whether this node also saves changes of presence.
    pub tracks_presence: bool,
    /// Whether this node is stopping.
    pub is_final: bool,
}

#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Roster {
    entries: BTreeMap<NodeId, Entry>,
    pub unsaved: Unsaved,
}

#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    sites: BTreeMap<String, SavedEntry>,
}

#[derive(Serialize, Deserialize)]
struct SavedEntry {
    seen: Sighting,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    report: Option<SiteReport>,
    #[serde(default, skip_serializing_if = "Succession::is_empty")]
    succession: Succession,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<ReplacementWarning>,
}

impl ReplacementWarning {
    const fn is_current(&self, now: UnixMillis) -> bool {
        now.0.saturating_sub(self.at_ms) < WARNING_LIFETIME_MS
    }
}

impl Roster {
    pub const fn entries(&self) -> &BTreeMap<NodeId, Entry> {
        &self.entries
    }

    /// Returns the live nodes other than `me`, starting with the oldest report, so that repeated surveys reach all of them.
    pub fn live_others(&self, me: NodeId) -> Vec<NodeId> {
        let others = self.entries.iter().filter(|(id, it)| it.presence.is_some() && **id != me);
        let mut others: Vec<_> =
            others.map(|(id, it)| (it.report.as_ref().map(|it| it.at_ms), *id)).collect();
        others.sort_unstable();
        others.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the absent nodes, starting with those whose last sighting is missing or approximate.
    pub fn absent(&self) -> Vec<NodeId> {
        let mut absent: Vec<_> = self.entries.iter().filter(|(_, entry)| entry.presence.is_none()).collect();
        macula_proto::sort::by_key(&mut absent, |(_, entry)| {
            (entry.sighting.at_ms.is_some(), !entry.sighting.is_approximate)
        });
        absent.into_iter().map(|(id, _)| *id).collect()
    }

    /// Returns the nodes whose last reports have a problem.
    pub fn troubled(&self) -> BTreeSet<NodeId> {
        let has_problem =
            |entry: &Entry| entry.report.as_ref().is_some_and(|it| it.health != SiteHealth::Healthy);
        self.entries.iter().filter(|(_, entry)| has_problem(entry)).map(|(id, _)| *id).collect_tree()
    }

    /// Adds a node that has a certificate.
    pub fn enrol(&mut self, id: NodeId) {
        if let Some(entry) = entry(&mut self.entries, id).filter(|entry| !entry.is_enrolled) {
            entry.is_enrolled = true;
            entry.has_changed = true;
            self.unsaved = self.unsaved.max(Unsaved::Identity);
        }
    }

    /// Drops the last reports of retired nodes. Their names stay while there is room.
    pub fn prune(&mut self, is_retired: impl Fn(&NodeId) -> bool) {
        let is_full = self.entries.len() >= ENTRIES_MAX;
        self.entries.retain(|id, entry| {
            let is_retired = is_retired(id);
            entry.report.take_if(|_| is_retired);
            !(is_retired && is_full)
        });
    }

    pub fn remove(&mut self, id: &NodeId) {
        self.entries.remove(id);
    }

    /// Applies the membership: the `present` members with their raw tags, and the states of the `gone` ones.
    pub fn observe<'a>(
        &mut self,
        present: impl IntoIterator<Item = &'a Member>,
        gone: &BTreeMap<NodeId, MemberState>,
        now: UnixMillis,
    ) {
        let present: BTreeMap<NodeId, &Member> = present.into_iter().map(|it| (it.id(), it)).collect_tree();
        present.keys().for_each(|id| _ = entry(&mut self.entries, *id));
        self.entries
            .retain(|id, entry| entry.is_enrolled || present.contains_key(id) || gone.contains_key(id));
        for (id, entry) in &mut self.entries {
            let change = entry.observe(present.get(id).copied(), gone.get(id).copied(), now);
            if entry.is_enrolled {
                entry.has_changed |= change != Unsaved::Nothing;
                self.unsaved = self.unsaved.max(change);
            }
        }
    }

    /// Completes the entry of an absent node with another source's knowledge.
    pub fn merge(&mut self, id: &NodeId, other: Sighting) {
        let Some(entry) = self.entries.get_mut(id).filter(|entry| entry.presence.is_none()) else { return };
        let known = entry.sighting.clone();
        let is_approximate = known.is_approximate && other.is_approximate;
        let (newer, older) = match other.at_ms > known.at_ms {
            true => (other, known),
            false => (Sighting { is_approximate, ..known }, other),
        };
        let merged = Sighting {
            name: newer.name.or(older.name).filter(|name| check_name(name).is_ok()),
            version: newer.version.or(older.version),
            address: newer.address.or(older.address),
            tags: entry.sighting.tags.clone(),
            ..newer
        };
        if merged.name != entry.sighting.name {
            self.unsaved = self.unsaved.max(Unsaved::Identity);
        }
        entry.has_changed |= merged != entry.sighting;
        entry.sighting = merged;
    }

    /// Records a node's answer. It reaches the file with the node's next change, such as its disappearance.
    pub fn set_report(&mut self, id: &NodeId, report: Option<SiteReport>) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.report = report;
        }
    }

    /// Updates the outbox in a node's last report, if it has one.
    pub fn set_outbox(&mut self, id: &NodeId, outbox: BacklogSize) {
        if let Some(report) = self.entries.get_mut(id).and_then(|entry| entry.report.as_mut()) {
            report.outbox = outbox;
        }
    }

    /// Returns the boards of a node. The caller has to [mark](Self::mark_unsaved) a change.
    pub fn succession_mut(&mut self, id: NodeId) -> Option<&mut Succession> {
        entry(&mut self.entries, id).map(|entry| &mut entry.succession)
    }

    pub fn mark_unsaved(&mut self, id: &NodeId, importance: Unsaved) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.has_changed = true;
            self.unsaved = self.unsaved.max(importance);
        }
    }

    /// Adds a warning about a board, or renews it.
    pub fn warn(&mut self, board: NodeId, message: String, now: UnixMillis) {
        self.enrol(board);
        let Some(entry) = self.entries.get_mut(&board) else { return };
        entry.warnings.retain(|it| it.is_current(now));
        let is_new = entry.warnings.extract_if(.., |it| it.message == message).count() == 0;
        entry.warnings.push(ReplacementWarning { message, at_ms: now.0 });
        if is_new {
            self.mark_unsaved(&board, Unsaved::Incident);
        }
    }

    /// Returns the warnings that have neither expired nor been cleared.
    pub fn warnings(&self, now: UnixMillis) -> impl Iterator<Item = &str> {
        let all = self.entries.values().flat_map(|entry| &entry.warnings);
        all.filter(move |it| it.is_current(now)).map(|it| it.message.as_str())
    }

    pub fn clear_warnings(&mut self) {
        for entry in self.entries.values_mut().filter(|entry| !entry.warnings.is_empty()) {
            entry.warnings.clear();
            entry.has_changed = true;
            self.unsaved = Unsaved::Incident;
        }
    }

    /// Returns the file's content, or `None` if no node is enrolled.
    pub fn encode(&self, occasion: Occasion) -> Option<Vec<u8>> {
        self.encode_entries(occasion, |entry| entry.is_enrolled)
    }

    /// Returns the entries that have changed since the last call, in the format of the file.
    pub fn take_changes(&mut self, occasion: Occasion) -> Option<Vec<u8>> {
        let changes = self.encode_entries(occasion, |entry| entry.is_enrolled && entry.has_changed);
        self.entries.values_mut().for_each(|entry| entry.has_changed = false);
        changes
    }

    fn encode_entries(&self, occasion: Occasion, includes: fn(&Entry) -> bool) -> Option<Vec<u8>> {
        let saved = |(id, entry): (&NodeId, &Entry)| {
            let may_be_seen_later =
                !occasion.tracks_presence || entry.presence.is_some() && !occasion.is_final;
            let mut seen = entry.sighting.clone();
            seen.is_approximate |= may_be_seen_later;
            let Entry { report, succession, warnings, .. } = entry.clone();
            (id.to_string(), SavedEntry { seen, report, succession, warnings })
        };
        let mut sites = BTreeMap::new();
        sites.extend(self.entries.iter().filter(|(_, it)| includes(it)).map(saved));
        let file = Some(File { version: FILE_VERSION, sites }).filter(|file| !file.sites.is_empty())?;
        Some(serde_json::to_vec(&file).expect("the keys are strings"))
    }

    /// Decodes the file's content, and the changes that follow it.
    pub fn decode(content: &[u8], changes: &[Vec<u8>]) -> Result<Self, String> {
        let mut roster = Self::default();
        roster.load(content)?;
        changes.iter().try_for_each(|change| roster.load(change))?;
        Ok(roster)
    }

    fn load(&mut self, content: &[u8]) -> Result<(), String> {
        let File { version, sites } = serde_json::from_slice(content).map_err(|error| error.to_string())?;
        if version != FILE_VERSION {
            return Err(format!("unsupported version {version}: this release reads version {FILE_VERSION}"));
        }
        for (id, SavedEntry { seen, report, succession, warnings }) in sites {
            let id = id.parse::<NodeId>().map_err(|error| error.to_string())?;
            if let Some(entry) = entry(&mut self.entries, id) {
                let enrolled = Entry { is_enrolled: true, ..Entry::default() };
                *entry = Entry { sighting: seen, report, succession, warnings, ..enrolled };
            }
        }
        Ok(())
    }
}

/// Returns a node's entry, and creates it if there is room.
fn entry(entries: &mut BTreeMap<NodeId, Entry>, id: NodeId) -> Option<&mut Entry> {
    (entries.len() < ENTRIES_MAX || entries.contains_key(&id)).then(|| entries.entry(id).or_default())
}

impl Entry {
    fn observe(&mut self, member: Option<&Member>, gone: Option<MemberState>, now: UnixMillis) -> Unsaved {
        let before = std::mem::replace(&mut self.presence, member.map(|member| member.state));
        let seen = &mut self.sighting;
        // A suspected node has already stopped answering.
        if [before, self.presence].contains(&Some(MemberState::Alive)) {
            seen.at_ms = Some(now.0);
            seen.is_approximate = false;
        }
        let has_left = member.is_none() && gone.map_or(seen.has_left, |state| state == MemberState::Left);
        let mut has_changed = before.is_some() != member.is_some();
        has_changed |= std::mem::replace(&mut seen.has_left, has_left) != has_left;
        if let Some(member) = member {
            let name = claimed_name(&member.tags);
            let version = version_of(&member.tags);
            let address = public_address(member);
            let is_renamed = seen.name.as_deref() != name;
            if is_renamed || seen.version.as_deref() != version || seen.address != address {
                has_changed = true;
                seen.name = name.map(Into::into);
                seen.version = version.map(Into::into);
                seen.address = address;
            }
            let tags = configured_tags(&member.tags);
            has_changed |= tags != seen.tags;
            seen.tags = tags;
            if is_renamed {
                return Unsaved::Identity;
            }
        }
        if has_changed { Unsaved::Presence } else { Unsaved::Nothing }
    }
}

/// Returns the external address of a member's NAT, or else its own address.
fn public_address(member: &Member) -> Option<IpAddr> {
    let own = || member.contact.addrs.iter().map(std::net::SocketAddr::ip);
    let site = member.network().and_then(|network| network.site);
    site.or_else(|| own().find(|ip| is_global(*ip))).or_else(|| own().next())
}

#[cfg(test)]
#[path = "roster_test.rs"]
mod tests;
