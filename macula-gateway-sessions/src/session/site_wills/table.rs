//! Decides when a server publishes the uploaded wills, and when it reports that. A sans-IO state machine.

use std::time::Duration;

use macula::NodeId;
use macula::sites::CUT_OFF_SITES_MIN;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::message::{BACKOFF, BYTES_MAX, ExportedWill, WILLS_MAX, WillUpdate, checksum};

/// Time from the death of a site's last gateway to its wills. By then, the server knows whether it reaches the other sites.
const GRACE: Duration = Duration::from_secs(15);

/// Time for the sites to return after the server has started or has been cut off.
const RETURN_GRACE: Duration = Duration::from_secs(90);

/// Interval at which a server that is cut off checks whether it still is.
const CUT_OFF_INTERVAL: Duration = Duration::from_secs(5);

/// Time by which a gateway must outlive another one to have taken over its wills. Two that fail together are declared
/// dead within a shorter time.
const TAKEOVER_TIME: Duration = Duration::from_mins(2);

/// Maximum time between the retirement of a gateway and the first request of the board that replaces it, in either order.
const REPLACEMENT_TIME: Duration = Duration::from_mins(5);

/// Time after which an absent gateway is forgotten. If it does return, it assumes that its wills were published.
const FORGET_AFTER: Duration = Duration::from_hours(30 * 24);

/// Maximum number of sites, and of gateways in each. Further ones are refused.
const SITES_MAX: usize = 16_384;
const GATEWAYS_MAX: usize = 16;

pub(super) struct WillTable {
    /// Sorted by key.
    sites: Vec<SiteWills>,
    /// The earliest time at which a site counts as missing.
    excused_until: Instant,
}

/// The wills of one scope, and the content of its file.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct SiteWills {
    /// A hash of the scope's certified name and its prefix.
    key: u64,
    gateways: Vec<GatewayWills>,
    is_missing: bool,
    #[serde(skip)]
    is_unsaved: bool,
    /// Whether a [`Job`] is in progress.
    #[serde(skip)]
    is_busy: bool,
    /// The time of the last job if it has failed, and the delay before the next.
    #[serde(skip)]
    failure: Option<(Instant, Duration)>,
}

#[derive(Serialize, Deserialize)]
struct GatewayWills {
    #[serde(with = "node_id")]
    id: NodeId,
    run: u64,
    round: u64,
    wills: Vec<ExportedWill>,
    /// The wills that are being published, with their message ids as keys.
    due: Vec<ExportedWill>,
    /// The topics of the scope's published wills, if the gateway has to get a report.
    unreported: Option<Vec<String>>,
    /// The retained wills of a replaced board that were published in this one's absence, and have yet to become its values.
    #[serde(default)]
    inherited: Vec<ExportedWill>,
    #[serde(skip)]
    version: u64,
    #[serde(skip)]
    absent_since: Option<Instant>,
    #[serde(skip)]
    known_since: Option<Instant>,
    #[serde(skip)]
    retired_at: Option<Instant>,
}

/// Work for the driver, which has to [finish](WillTable::finish) it. A site has one job at a time.
pub(super) struct Job {
    pub(super) site: u64,
    pub(super) gateway: NodeId,
    pub(super) task: Task,
}

pub(super) enum Task {
    Publish(Vec<ExportedWill>),
    Report(Vec<String>),
    /// Gives the gateway the wills of the board that it replaces.
    HandOver(Vec<ExportedWill>),
    /// Gives the gateway the retained wills that the server has published for the board that it replaces.
    PassInherited(Vec<ExportedWill>),
}

/// The outcome of [`WillTable::review`].
#[derive(Default)]
pub(super) struct Review {
    /// The sites' files to write or delete before the jobs start.
    pub(super) files: Vec<(u64, Option<Vec<u8>>)>,
    pub(super) jobs: Vec<Job>,
    /// Number of replaced boards' wills that their successors have not taken in time.
    pub(super) expired_wills: u64,
    /// The time of the next review, unless something changes first.
    pub(super) deadline: Option<Instant>,
}

impl Review {
    /// Returns whether `time` has come, and otherwise schedules a review for it.
    fn has_come(&mut self, time: Instant, now: Instant) -> bool {
        if time > now {
            self.deadline = Some(self.deadline.unwrap_or(time).min(time));
        }
        time <= now
    }
}

impl WillTable {
    pub(super) fn new(now: Instant) -> Self {
        Self { sites: Vec::new(), excused_until: now + RETURN_GRACE }
    }

    /// Adds a site from its file.
    pub(super) fn restore(&mut self, site: SiteWills) {
        if let Err(at) = self.find(site.key) {
            self.sites.insert(at, site);
        }
    }

    /// Applies a gateway's request, and returns the response or the reason for a refusal.
    pub(super) fn update(
        &mut self,
        key: u64,
        id: NodeId,
        update: WillUpdate,
    ) -> Result<Option<u64>, &'static str> {
        if !self.find(key).is_ok_and(|at| self.sites[at].gateways.iter().any(|it| it.id == id)) {
            if update.removed.is_some() {
                return Ok(None);
            }
            if self.sites.len() >= SITES_MAX {
                return Err("the server keeps the wills of too many sites");
            }
            // The gateway may have been in another scope.
            self.forget(&|other| *other == id);
            self.restore(SiteWills { key, ..SiteWills::default() });
        }
        let at = self.find(key).expect("the site exists or was just added");
        self.sites[at].update(id, update).map(Some)
    }

    /// Records that the selected gateways are retired. Their wills are dropped unless a new board takes their place.
    pub(super) fn retire(&mut self, now: Instant, is_meant: &dyn Fn(&NodeId) -> bool) {
        for gateway in self.sites.iter_mut().flat_map(|site| &mut site.gateways) {
            gateway.retired_at = gateway.retired_at.or_else(|| is_meant(&gateway.id).then_some(now));
        }
    }

    /// Removes the selected gateways with their wills.
    fn forget(&mut self, is_meant: &dyn Fn(&NodeId) -> bool) {
        for site in &mut self.sites {
            site.forget(&|gateway| is_meant(&gateway.id));
        }
    }

    /// Records that a gateway has stopped in order, and so has itself published the wills without a delay.
    pub(super) fn on_left(&mut self, id: &NodeId) {
        for site in &mut self.sites {
            if let Some(gateway) = site.gateways.iter_mut().find(|it| it.id == *id) {
                gateway.wills.retain(|it| it.will.delay_secs > 0);
                site.is_unsaved = true;
            }
        }
    }

    /// Applies the membership and the time. The server `is_alone` if no member answers it.
    pub(super) fn review(
        &mut self,
        now: Instant,
        is_present: &dyn Fn(&NodeId) -> bool,
        is_alone: bool,
    ) -> Review {
        let mut review = Review::default();
        if is_alone && self.sites.iter().filter(|site| !site.is_missing).count() >= CUT_OFF_SITES_MIN {
            self.excused_until = now + RETURN_GRACE;
            review.deadline = Some(now + CUT_OFF_INTERVAL);
        }
        for site in &mut self.sites {
            for gateway in &mut site.gateways {
                gateway.known_since.get_or_insert(now);
                gateway.absent_since =
                    gateway.absent_since.or(Some(now)).filter(|_| !is_present(&gateway.id));
            }
            if !site.is_busy {
                site.review(now, self.excused_until, &mut review);
            }
            if std::mem::take(&mut site.is_unsaved) {
                let content = serde_json::to_vec(site).ok().filter(|_| !site.gateways.is_empty());
                review.files.push((site.key, content));
            }
        }
        self.sites.retain(|site| site.is_busy || !site.gateways.is_empty());
        review
    }

    /// Ends a job, and repeats it later unless it `has_succeeded`. Subscribers ignore a repeated will by its id.
    pub(super) fn finish(&mut self, job: &Job, has_succeeded: bool, now: Instant) {
        let Ok(at) = self.find(job.site) else { return };
        let site = &mut self.sites[at];
        site.is_busy = false;
        let delay = site.failure.map_or(BACKOFF.min, |(_, delay)| BACKOFF.after(delay));
        site.failure = (!has_succeeded).then_some((now, delay));
        let Some(gateway) = site.gateways.iter_mut().find(|it| it.id == job.gateway) else { return };
        match &job.task {
            // The board keeps refusing if it no longer exports those topics.
            Task::PassInherited(_) if has_succeeded || delay == BACKOFF.max => gateway.inherited.clear(),
            Task::HandOver(_) if has_succeeded => site.forget(&|it| it.retired_at.is_some()),
            Task::Publish(wills) if has_succeeded => gateway.due.retain(|it| !contains(wills, it.key)),
            Task::Report(topics) if has_succeeded => {
                gateway.unreported.take_if(|current| current == topics && gateway.due.is_empty());
            }
            _ => return,
        }
        site.is_unsaved = true;
    }

    /// Makes the next review write a site's file again.
    pub(super) fn on_write_failed(&mut self, key: u64) {
        if let Ok(at) = self.find(key) {
            self.sites[at].is_unsaved = true;
        }
    }

    fn find(&self, key: u64) -> Result<usize, usize> {
        self.sites.binary_search_by_key(&key, |site| site.key)
    }
}

impl SiteWills {
    fn update(&mut self, id: NodeId, update: WillUpdate) -> Result<u64, &'static str> {
        let WillUpdate { run, version, round, added: mut wills, removed, .. } = update;
        let at = self.find_or_add(id)?;
        let gateway = &self.gateways[at];
        if run == gateway.run && version < gateway.version {
            return Err("a later request has overtaken this one");
        }
        if wills.len().max(removed.as_ref().map_or(0, Vec::len)) > WILLS_MAX {
            return Err("the gateway has too many wills");
        }
        for old in &gateway.wills {
            if removed.as_ref().is_some_and(|keys| !keys.contains(&old.key)) && !contains(&wills, old.key) {
                wills.push(old.clone());
            }
        }
        if wills.len() > WILLS_MAX || wills.iter().map(ExportedWill::bytes).sum::<usize>() > BYTES_MAX {
            return Err("the gateway has too many wills");
        }
        let sum = checksum(&wills);
        self.is_unsaved |= (run, round, sum) != (gateway.run, gateway.round, checksum(&gateway.wills));
        let has_replica = self.gateways.iter().any(|it| it.id != id && it.absent_since.is_none());
        if run != gateway.run && !has_replica && gateway.due.is_empty() {
            // After a brief power cut, the gateway has lost those wills of clean sessions that are not retained.
            self.make_due(at, &mut |old| {
                !old.will.retain && wills.iter().all(|new| new.will.topic != old.will.topic)
            });
        }
        let gateway = &mut self.gateways[at];
        gateway.wills = wills;
        gateway.run = run;
        gateway.version = version;
        gateway.round = round;
        gateway.absent_since = None;
        Ok(sum)
    }

    fn find_or_add(&mut self, id: NodeId) -> Result<usize, &'static str> {
        if let Some(at) = self.gateways.iter().position(|it| it.id == id) {
            return Ok(at);
        }
        // A new board serves the devices of the one that it replaces.
        let unreported = self.gateways.iter().rev().find_map(|it| it.unreported.clone());
        if self.gateways.len() >= GATEWAYS_MAX {
            let absent = self.gateways.iter().position(|it| it.absent_since.is_some());
            self.gateways.remove(absent.ok_or("the scope has too many gateways")?);
        }
        self.gateways.push(GatewayWills {
            id,
            run: 0,
            round: 0,
            wills: Vec::new(),
            due: Vec::new(),
            unreported: unreported.filter(|_| self.is_missing),
            inherited: Vec::new(),
            version: 0,
            absent_since: None,
            known_since: None,
            retired_at: None,
        });
        Ok(self.gateways.len() - 1)
    }

    fn forget(&mut self, is_meant: &dyn Fn(&GatewayWills) -> bool) {
        let before = self.gateways.len();
        self.gateways.retain(|gateway| !is_meant(gateway));
        self.is_unsaved |= self.gateways.len() < before;
    }

    fn review(&mut self, now: Instant, excused_until: Instant, review: &mut Review) {
        if self.review_replacement(now, excused_until, review) {
            return;
        }
        self.forget(&|it| it.retired_at.is_some());
        if self.gateways.iter().any(|it| it.absent_since.is_none()) {
            self.review_present(now, review);
        } else if let Some(since) = self.gateways.iter().filter_map(|it| it.absent_since).max()
            && review.has_come(excused_until.max(since + GRACE), now)
        {
            self.is_unsaved |= !std::mem::replace(&mut self.is_missing, true);
            for at in 0..self.gateways.len() {
                self.make_due(at, &mut |it| {
                    review.has_come(since + Duration::from_secs(it.will.delay_secs).min(FORGET_AFTER), now)
                });
            }
        }
        self.forget(&|it| {
            it.due.is_empty() && it.absent_since.is_some_and(|since| since + FORGET_AFTER < now)
        });
        if self.may_retry(now, review)
            && let Some(job) = self.next_job()
        {
            self.is_busy = true;
            review.jobs.push(job);
        }
    }

    /// Hands the wills of a retired gateway to the new board that replaces it. Returns whether that is still to be done.
    fn review_replacement(&mut self, now: Instant, excused_until: Instant, review: &mut Review) -> bool {
        let may_retry = self.may_retry(now, review);
        let [old, others @ ..] = self.gateways.as_mut_slice() else { return false };
        let Some(retired_at) = old.retired_at.filter(|_| !old.wills.is_empty()) else { return false };
        if review.has_come(retired_at + REPLACEMENT_TIME, now) {
            review.expired_wills += if others.is_empty() { 0 } else { old.wills.len() as u64 };
            return false;
        }
        let [new] = others else { return others.is_empty() };
        // A gateway that has been there for longer has taken over the wills itself.
        let Some(since) = new.known_since.filter(|since| retired_at < *since + REPLACEMENT_TIME) else {
            return false;
        };
        if let Some(absent_since) = new.absent_since {
            if !review.has_come(excused_until.max(absent_since + GRACE), now) {
                return true;
            }
            new.inherit(std::mem::take(&mut old.wills));
            self.failure = None;
            return false;
        }
        // The clients get some time to find the new board.
        if review.has_come(since + GRACE, now) && may_retry {
            review.jobs.push(Job {
                site: self.key,
                gateway: new.id,
                task: Task::HandOver(old.wills.clone()),
            });
            self.is_busy = true;
        }
        true
    }

    fn may_retry(&self, now: Instant, review: &mut Review) -> bool {
        self.failure.is_none_or(|(at, delay)| review.has_come(at + delay, now))
    }

    fn review_present(&mut self, now: Instant, review: &mut Review) {
        let has_returned = std::mem::take(&mut self.is_missing);
        self.is_unsaved |= has_returned;
        self.failure.take_if(|_| has_returned);
        for gateway in &mut self.gateways {
            if has_returned {
                gateway.due.clear();
            }
            if !gateway.wills.is_empty()
                && gateway.absent_since.is_some_and(|since| review.has_come(since + TAKEOVER_TIME, now))
            {
                gateway.wills.clear();
                // The report makes it upload them again.
                gateway.unreported.get_or_insert_default();
                self.is_unsaved = true;
            }
        }
    }

    /// Moves the selected wills of a gateway to those that are being published.
    fn make_due(&mut self, at: usize, is_due: &mut dyn FnMut(&ExportedWill) -> bool) {
        let mut due = Vec::new();
        for will in &self.gateways[at].wills {
            if is_due(will) {
                due.push(will.clone());
            }
        }
        if due.is_empty() {
            return;
        }
        // A client may have moved to another gateway, or may do so during the outage.
        for gateway in &mut self.gateways {
            gateway.wills.retain(|it| !contains(&due, it.key));
            let topics = gateway.unreported.get_or_insert_default();
            let mut bytes: usize = topics.iter().map(String::len).sum();
            for ExportedWill { will, .. } in &due {
                if bytes < BYTES_MAX && !topics.contains(&will.topic) {
                    bytes += will.topic.len();
                    topics.push(will.topic.clone());
                }
            }
        }
        let gateway = &mut self.gateways[at];
        for mut will in due {
            will.key ^= gateway.run.wrapping_add(gateway.round);
            gateway.due.push(will);
        }
        self.is_unsaved = true;
    }

    fn next_job(&self) -> Option<Job> {
        if let Some(gateway) = self.gateways.iter().find(|it| !it.due.is_empty()) {
            return Some(Job {
                site: self.key,
                gateway: gateway.id,
                task: Task::Publish(gateway.due.clone()),
            });
        }
        self.gateways.iter().filter(|it| it.absent_since.is_none()).find_map(|gateway| {
            let task = match &gateway.unreported {
                Some(topics) => Task::Report(topics.clone()),
                None if gateway.inherited.is_empty() => return None,
                None => Task::PassInherited(gateway.inherited.clone()),
            };
            Some(Job { site: self.key, gateway: gateway.id, task })
        })
    }
}

impl GatewayWills {
    /// Adds the wills of a replaced board's clients that have not connected to this gateway. They are due at once.
    fn inherit(&mut self, mut wills: Vec<ExportedWill>) {
        wills.retain(|old| self.wills.iter().all(|new| new.will.topic != old.will.topic));
        for mut exported in wills {
            exported.will.delay_secs = 0;
            if exported.will.retain {
                self.inherited.push(exported.clone());
            }
            self.wills.push(exported);
        }
    }
}

fn contains(wills: &[ExportedWill], key: u64) -> bool {
    wills.iter().any(|will| will.key == key)
}

mod node_id {
    use macula::NodeId;
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(id: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&id.to_string())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeId, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(|_| de::Error::custom("invalid node id"))
    }
}

#[cfg(test)]
#[path = "table_test.rs"]
mod tests;
