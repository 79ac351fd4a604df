//! Evaluates the health of captured logs and of their export.

use std::time::Duration;

use macula::coordination::{LogUsage, SiteShare};
use macula::diagnostics::{Finding, HISTORY_CHECK, count};
use macula_proto::{UnixMillis, spelling};

use crate::progress::{lag, offsets_from};
use crate::status::ExportStatus;

const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// Age of its oldest entry below which a site can count as pushing out its readings early.
const EARLY: Duration = Duration::from_hours(7 * 24);

/// Maximum number of sites that a warning names.
const SITES_MAX: usize = 5;

/// Returns the time for which a log has all entries, or `None` if it is empty. In a log that is shared by site, the sites that
/// have not lost any may have older ones.
pub fn span_held(usage: &LogUsage, now: UnixMillis) -> Option<Duration> {
    let of_full_sites = usage.sites.iter().filter(|site| site.is_full).map(|site| site.oldest).max();
    of_full_sites.or(usage.oldest).map(|oldest| age(oldest, now))
}

/// Formats the result of [`span_held`], as in `3.2 days`.
pub fn describe_span(span: Option<Duration>) -> String {
    match span {
        None => "nothing".into(),
        Some(span) if span >= DAY * 10 => format!("{} days", span.as_secs() / DAY.as_secs()),
        Some(span) if span >= DAY => format!("{:.1} days", span.div_duration_f64(DAY)),
        Some(span) if span >= HOUR => count(span.as_secs() / HOUR.as_secs(), "hour", "hours"),
        Some(span) if span.as_secs() >= 60 => count(span.as_secs() / 60, "minute", "minutes"),
        Some(_) => "under a minute".into(),
    }
}

const fn age(then: UnixMillis, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(then.0))
}

/// Describes a captured log. `sites_prefix` is set if its capture includes the topics of several sites, and precedes their names.
pub(crate) fn of_log(
    usage: &LogUsage,
    sites_prefix: Option<&str>,
    now: UnixMillis,
) -> Vec<Finding<&'static str>> {
    let log = &usage.log;
    let name = &log.log;
    let span = span_held(usage, now);
    let mut message = format!("log {name} holds {}", describe_span(span));
    if let Some(span) =
        span.filter(|span| *span >= HOUR && log.retention.bytes < u64::MAX && !is_nearly_full(usage))
    {
        let room = Duration::try_from_secs_f64(
            span.as_secs_f64() * log.retention.bytes as f64 / log.bytes.max(1) as f64,
        );
        let room = room.unwrap_or(Duration::MAX).min(log.retention.age.unwrap_or(DAY * 3_650));
        message += &format!(", and has room for {} at this rate", describe_span(Some(room)));
    }
    if sites_prefix.is_some() && usage.prefix.is_none() {
        message += &format!(
            "; once all servers are upgraded for good, `macula_ctl log share {name}` compresses it, and keeps one site from pushing \
             out the others' entries"
        );
    }
    let mut findings = vec![Finding::ok(HISTORY_CHECK, message)];
    if let Some((shared, current)) = usage.prefix.as_deref().zip(sites_prefix).filter(|(a, b)| a != b) {
        findings.push(Finding::warning(
            HISTORY_CHECK,
            format!(
                "log {name} is shared by the sites under `{shared}`, so those under `{current}` have one share together, and `log \
                 delete-site` leaves their entries"
            ),
            format!("run `macula_ctl log stop-capture {name}`, and give them a new log with `log capture` and `log share`, which `history --log` reads"),
        ));
    }
    for site in crowded_sites(&usage.sites, now).into_iter().take(SITES_MAX) {
        let holds = describe_span(Some(age(site.oldest, now)));
        let site = spelling::level(&site.site);
        findings.push(Finding::warning(
            HISTORY_CHECK,
            format!("site {site} fills its share of log {name}, which therefore holds only {holds} of its entries"),
            format!("look for a busy device with `macula_ctl history {site} --log {name} --since 1m`, or raise the limit with `macula_ctl log retain`"),
        ));
    }
    findings
}

/// Returns the sites whose full shares hold less than half the time of a typical other site.
fn crowded_sites(sites: &[SiteShare], now: UnixMillis) -> Vec<&SiteShare> {
    let mut ages: Vec<Duration> = sites.iter().map(|site| age(site.oldest, now)).collect();
    ages.sort_unstable();
    let median = ages.get(ages.len() / 2).copied().unwrap_or_default();
    let is_crowded = |site: &&SiteShare| site.is_full && age(site.oldest, now) < EARLY.min(median / 2);
    sites.iter().filter(|site| !site.site.is_empty()).filter(is_crowded).collect()
}

fn is_nearly_full(usage: &LogUsage) -> bool {
    let log = &usage.log;
    log.bytes >= log.retention.bytes / 4 * 3 || log.next.0 - log.first.0 >= log.retention.entries / 4 * 3
}

/// Describes an export. `usage` is that of its log, if it is known.
pub(crate) fn of_export(
    status: &ExportStatus,
    usage: Option<&LogUsage>,
    now: UnixMillis,
) -> Vec<Finding<&'static str>> {
    let progress = &status.confirmed;
    let waiting =
        count(usage.map_or(0, |usage| lag(usage, progress.position)), "entry waits", "entries wait");
    let mut findings = vec![match &status.problem {
        Some(_) if let Some(problem) = status.reported_failure() => Finding::warning(
            HISTORY_CHECK,
            format!("the export fails, and {waiting}: {problem}"),
            "check the database and the keys in the section `history`; the export resumes by itself",
        ),
        Some((_, problem)) => {
            Finding::ok(HISTORY_CHECK, format!("the export is retrying, and {waiting}: {problem}"))
        }
        None => Finding::ok(
            HISTORY_CHECK,
            format!(
                "the export has written {}, and {waiting}",
                count(progress.exported, "reading", "readings")
            ),
        ),
    }];
    let room_advice = "repair the export, or raise the log's limits with `macula_ctl log retain`";
    if let Some(usage) = usage.filter(|usage| is_being_overtaken(usage, progress.position, now)) {
        let has_begun = usage.log.first.0 > progress.position
            || complete_from(usage) > progress.position.max(progress.began_at);
        let deletes = if has_begun { "has begun to delete" } else { "will soon delete" };
        findings.push(Finding::warning(
            HISTORY_CHECK,
            format!("the log {deletes} entries that are not exported yet"),
            room_advice,
        ));
    }
    if progress.has_missed_recently(now) {
        let missed = count(progress.missed, "entry was", "entries were");
        findings.push(Finding::warning(
            HISTORY_CHECK,
            format!("up to {missed} deleted before the export"),
            format!("unless a command has deleted them, {room_advice}. This warning ends after a day"),
        ));
    }
    if let Some(reason) = progress.recent_rejection(now) {
        findings.push(Finding::warning(
            HISTORY_CHECK,
            format!("the database has refused {}, the last with: {reason}", count(progress.rejected, "reading", "readings")),
            "the log still has them; see whether another program writes to the measurement. This warning ends a day after the last refusal",
        ));
    }
    findings
}

/// Returns the offset from which no limit has deleted an entry.
fn complete_from(usage: &LogUsage) -> u64 {
    usage.sites.iter().filter(|site| site.is_full).map(|site| site.first).fold(usage.log.first.0, u64::max)
}

/// Returns whether the entries from `position` on take three quarters of what a limit lets the log keep.
fn is_being_overtaken(usage: &LogUsage, position: u64, now: UnixMillis) -> bool {
    let log = &usage.log;
    let is_old = |limit: Duration| usage.oldest.is_some_and(|oldest| age(oldest, now) >= limit / 4 * 3);
    (is_nearly_full(usage) || log.retention.age.is_some_and(is_old))
        && offsets_from(usage, position) > log.next.0.saturating_sub(complete_from(usage)) / 4 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_site_that_holds_much_less_than_the_others_is_named() {
        let now = UnixMillis(1_000 * DAY.as_millis() as u64);
        let crowded = |sites: &[(&str, u64, bool)]| {
            let usage = |&(name, days, is_full): &(&str, u64, bool)| {
                let mut site = SiteShare::default();
                (site.site, site.oldest, site.is_full) =
                    (name.into(), UnixMillis(now.0 - days * 86_400_000), is_full);
                site
            };
            let sites: Vec<_> = sites.iter().map(usage).collect();
            crowded_sites(&sites, now).iter().map(|site| site.site.clone()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(crowded(&[("van", 1, true), ("shop", 30, false)]), "van");
        assert_eq!(crowded(&[("new", 1, false), ("shop", 30, false)]), "");
        assert_eq!(crowded(&[("van", 3, true), ("shop", 4, true), ("hut", 900, false)]), "");
        assert_eq!(crowded(&[("van", 100, true), ("hut", 900, false)]), "");
    }

    #[tokio::test]
    async fn a_log_that_is_shared_under_another_prefix_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let node =
            macula::Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).start().await.unwrap();
        let log = node.log("readings").unwrap();
        log.capture("homes.#").await.unwrap();
        log.share_by_site().await.unwrap();
        let usage = log.usage().await.unwrap();
        let findings = |prefix| of_log(&usage, prefix, UnixMillis(0)).len();
        assert_eq!([None, Some("sites"), Some("homes")].map(findings), [1, 1, 2]);
    }

    #[test]
    fn spans_have_a_fitting_unit() {
        let spans = [59, 60, 7_300, 276_480, 4_000_000]
            .map(|seconds| describe_span(Some(Duration::from_secs(seconds))));
        assert_eq!(spans, ["under a minute", "1 minute", "2 hours", "3.2 days", "46 days"]);
    }
}
