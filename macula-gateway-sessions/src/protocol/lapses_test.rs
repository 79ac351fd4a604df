use super::*;

const fn at(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn other() -> NodeId {
    NodeId::try_from(&[1; 32][..]).unwrap()
}

fn topic(text: &str) -> Name {
    text.parse().unwrap()
}

/// Returns a tracker that has seen one other gateway.
fn met() -> Lapses {
    let mut lapses = Lapses::default();
    lapses.update(&[(other(), 1)].into(), at(1));
    let [first] = &lapses.due(at(1))[..] else { panic!("expected one report") };
    assert_eq!((first.request, first.connections), (Some(at(1)), None));
    lapses.reported(first, Processed::All);
    assert!(lapses.due(at(2)).is_empty());
    lapses
}

#[test]
fn an_unconfirmed_message_is_reported_only_after_an_early_restart() {
    let topics_after_restart = |lapses: &Lapses| {
        let mut lapses = Lapses::restore(lapses.report_log().unreported().clone());
        lapses.update(&[(other(), 1)].into(), at(1));
        lapses.due(at(1))[0].topics.keys.len()
    };
    let mut lapses = met();
    lapses.published(&topic("unconfirmed"), at(10));
    lapses.doubted(&other(), at(11));
    assert!(lapses.due(at(12)).is_empty());
    assert_eq!(topics_after_restart(&lapses), 1);
    assert!(lapses.due(at(30)).is_empty());
    assert_eq!(topics_after_restart(&lapses), 0);
}

#[test]
fn a_report_is_repeated_if_it_has_overtaken_its_connection() {
    let mut lapses = met();
    lapses.unanswered(&other(), at(12));
    let early = lapses.due(at(13));
    lapses.reported(&early[0], Processed::All);
    lapses.connected_late(at(14));
    assert!(lapses.due(at(15)).is_empty());
    lapses.connected_late(at(10));
    assert_eq!(lapses.due(at(15))[0].connections, Some(at(5)));
}

#[test]
fn a_new_gateway_gets_earlier_wills_only_if_it_has_run_on_its_own() {
    let reported_wills = |uptime_secs| {
        let mut lapses = Lapses::default();
        lapses.will_published(7, at(10));
        lapses.update(&[(other(), 1)].into(), at(100));
        lapses.requested(&other(), at(uptime_secs), at(100));
        lapses.due(at(100))[0].wills.keys.len()
    };
    assert_eq!(reported_wills(1), 0);
    assert_eq!(reported_wills(40), 1);
}

#[test]
fn only_a_late_will_is_reported_to_a_reachable_gateway() {
    let mut lapses = met();
    lapses.will_published(6, at(10));
    lapses.will_published(7, at(10));
    assert!(lapses.due(at(11)).is_empty());

    lapses.will_was_late(7, at(12));
    let [report] = &lapses.due(at(13))[..] else { panic!("expected one report") };
    assert_eq!(report.wills.keys, [(7, 1_000)]);
}

#[test]
fn a_returning_gateway_is_notified_of_the_events_during_its_absence() {
    let mut lapses = met();
    lapses.published(&topic("before"), at(50));
    lapses.update(&BTreeMap::new(), at(100));
    lapses.published(&topic("during"), at(110));
    lapses.will_published(7, at(111));
    assert!(lapses.has_absent() && lapses.due(at(112)).is_empty());

    lapses.update(&[(other(), 1)].into(), at(120));
    let mut report = |now, processed| {
        let due = lapses.due(at(now)).pop()?;
        assert!(lapses.due(at(now)).is_empty());
        lapses.reported(&due, processed);
        Some((due.topics.keys, due.wills.keys))
    };
    let during = |age| vec![("during".to_owned(), age)];
    assert_eq!(report(120, Processed::Nothing), Some((during(10_000), vec![(7, 9_000)])));
    assert_eq!(report(121, Processed::AllButWills), Some((during(11_000), vec![(7, 10_000)])));
    assert_eq!(report(122, Processed::All), Some((Vec::new(), vec![(7, 11_000)])));
    assert_eq!(report(123, Processed::All), None);

    // Its own request crosses the report, and must not disconnect the client a second time.
    lapses.requested(&other(), at(60), at(124));
    assert!(lapses.due(at(124))[0].wills.is_empty());
}

#[test]
fn a_gateway_that_was_absent_at_a_restart_has_missed_the_messages_since() {
    for (found_secs, topics) in [(2, 0), (20, 1)] {
        let mut lapses = Lapses::restore(met().report_log().unreported().clone());
        lapses.published(&topic("early"), at(1));
        lapses.update(&[(other(), 1)].into(), at(found_secs));
        assert_eq!(lapses.due(at(found_secs))[0].topics.keys.len(), topics);
    }
}

#[test]
fn a_restarted_gateway_has_missed_nothing() {
    let mut lapses = met();
    lapses.update(&BTreeMap::new(), at(100));
    lapses.published(&topic("during"), at(110));
    lapses.update(&[(other(), 2)].into(), at(120));
    assert!(!lapses.has_absent() && lapses.due(at(120))[0].topics.is_empty());
}

#[test]
fn a_request_may_precede_the_listing_of_its_gateway() {
    let mut lapses = met();
    lapses.will_published(7, at(110));
    lapses.requested(&other(), at(30), at(120));
    lapses.update(&[(other(), 2)].into(), at(121));
    assert_eq!(lapses.due(at(121))[0].wills.keys, [(7, 11_000)]);
}

#[test]
fn unreported_events_survive_a_restart_until_they_are_processed() {
    let mut lapses = met();
    lapses.will_published(6, at(50));
    lapses.will_published(7, at(95));
    lapses.update(&BTreeMap::new(), at(100));
    lapses.published(&topic("during"), at(110));

    let mut lapses = Lapses::restore(lapses.report_log().unreported().clone());
    lapses.update(&[(other(), 1)].into(), at(3));
    let first = lapses.due(at(3)).remove(0);
    assert_eq!(first.topics.keys, [("during".to_owned(), 3_000)]);
    lapses.reported(&first, Processed::AllButWills);
    let second = lapses.due(at(4)).remove(0);
    assert!(second.topics.is_empty());
    assert_eq!(second.wills.keys, [(7, 4_000)]);
    lapses.reported(&second, Processed::All);
    assert!(lapses.due(at(5)).is_empty());

    let mut lapses = Lapses::restore(lapses.report_log().unreported().clone());
    lapses.update(&[(other(), 1)].into(), at(3));
    let report = lapses.due(at(3)).remove(0);
    assert!(report.topics.is_empty() && report.wills.is_empty());
}

#[test]
fn the_report_log_changes_only_for_new_events_during_a_lapse() {
    let mut lapses = met();
    let version = lapses.report_log().version();
    lapses.published(&topic("before"), at(50));
    lapses.will_published(7, at(50));
    lapses.update(&BTreeMap::new(), at(100));
    assert_eq!(lapses.report_log().version(), version);

    (101..200).for_each(|secs| lapses.published(&topic("during"), at(secs)));
    assert_eq!(lapses.report_log().version(), version + 1);
    (0..10_000).for_each(|n| lapses.published(&topic(&format!("t{n}")), at(200)));
    assert!(lapses.report_log().version() < version + 300);
}

#[test]
fn too_many_topics_are_reported_as_any_topic() {
    let mut lapses = met();
    (0..=KEYS_MAX).for_each(|n| lapses.missed(&topic(&format!("t{n}")), None, at(5)));
    assert_eq!(lapses.due(at(6))[0].topics.any, Some(1_000));
}
