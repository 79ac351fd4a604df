//! Each excuse must reject an anomaly at another node or time.

use std::ops::Range;
use std::time::Duration;

use super::Findings;
use super::Violation::{self, *};
use crate::deployment::history::*;

const SHOP: HostIndex = 1;
const VAN: HostIndex = 2;
const SENSOR: ClientIndex = 0;
const CONSUMER: ClientIndex = 1;

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a history in which the shop's sensor publishes at 100 s and 101 s, and one consumer gets both messages.
fn history(role: Role, host: HostIndex, topic: Topic) -> History {
    let places = (0..3).map(|site| Place { site, number: 0, has_clock: true }).collect();
    let mut history = History { places, ..History::default() };
    for (role, host) in [(Role::Sensor, SHOP), (role, host)] {
        let client = history.add_client(role, host);
        history.clients[client]
            .connections
            .push(Connection { ready: Some(at(0)), ..Connection::opened(at(0)) });
    }
    for (message, time) in [at(100), at(101)].into_iter().enumerate() {
        history.messages.push(Message {
            sent: vec![time],
            acknowledged: Some(time),
            ..Message::new(SENSOR, SHOP, topic, 1)
        });
        history.clients[CONSUMER].deliveries.push(Delivery {
            message,
            at: time,
            topic: topic.name(SHOP, host),
            is_replay: false,
            time: Some(StatedTime { seconds: time.as_secs_f64(), is_uncertain: false }),
        });
    }
    history
}

fn violations(history: &mut History, faults: &[(HostIndex, Condition, Range<u64>)]) -> Vec<Violation> {
    history.disturbances.clear();
    for (host, condition, period) in faults.iter().cloned() {
        history.disturbances.push(Disturbance { host, condition, period: at(period.start)..at(period.end) });
    }
    Findings::of(history).violations.into_keys().collect()
}

#[test]
fn only_the_disk_that_held_a_message_excuses_its_loss() {
    let mut history = history(Role::Backend, SERVER, Topic::Reading);
    assert_eq!(violations(&mut history, &[]), []);
    history.clients[CONSUMER].deliveries.pop();
    let cut = || (SHOP, Condition::BadUplink, 90..130);
    assert_eq!(violations(&mut history, &[cut(), (SHOP, Condition::Destroyed, 120..130)]), []);
    assert_eq!(violations(&mut history, &[(SHOP, Condition::Destroyed, 120..130)]), [Lost]);
    assert_eq!(violations(&mut history, &[cut(), (VAN, Condition::Destroyed, 120..130)]), [Lost]);
    assert_eq!(violations(&mut history, &[cut(), (SHOP, Condition::Restored(at(110)), 120..130)]), [Lost]);
    assert_eq!(violations(&mut history, &[cut(), (SHOP, Condition::Crashed, 120..130)]), [Lost]);
    assert_eq!(violations(&mut history, &[(SHOP, Condition::Enrolling, 0..130)]), [Lost]);
}

#[test]
fn a_restore_must_report_its_losses() {
    let mut history = history(Role::Capture, SERVER, Topic::Reading);
    history.clients[CONSUMER].deliveries.clear();
    let restore = [(SERVER, Condition::Restored(at(90)), 120..130)];
    history.losses.push(ReportedLoss {
        reporter: SERVER,
        owner: SERVER,
        name: "_capture.readings".into(),
        messages: 1,
    });
    assert_eq!(violations(&mut history, &restore), [Unreported]);
    history.losses[0].messages = 2;
    assert_eq!(violations(&mut history, &restore), []);
    assert_eq!(violations(&mut history, &[(SERVER, Condition::Restored(at(110)), 120..130)]), [Lost]);
}

#[test]
fn a_duplicate_needs_a_recent_crash_of_its_gateway() {
    let mut history = history(Role::Backend, SERVER, Topic::Reading);
    let again = Delivery { at: at(200), ..history.clients[CONSUMER].deliveries[1].clone() };
    history.clients[CONSUMER].deliveries.push(again);
    assert_eq!(violations(&mut history, &[(SERVER, Condition::Crashed, 110..120)]), []);
    assert_eq!(violations(&mut history, &[(SERVER, Condition::Crashed, 150..160)]), [Duplicate]);
    assert_eq!(violations(&mut history, &[(SERVER, Condition::Stopped, 110..120)]), [Duplicate]);
    assert_eq!(violations(&mut history, &[(SHOP, Condition::Crashed, 110..120)]), [Duplicate]);
}

#[test]
fn a_lost_disk_excuses_a_duplicate_only_if_its_replica_was_out_of_reach() {
    let mut history = history(Role::Hub, SHOP, Topic::Reading);
    history.places.push(Place { site: SHOP, number: 1, has_clock: true });
    let partner = history.partner(SHOP).unwrap();
    let again = Delivery { at: at(200), ..history.clients[CONSUMER].deliveries[1].clone() };
    history.clients[CONSUMER].deliveries.push(again);
    let mut is_duplicate = |faults: &[_]| violations(&mut history, faults).contains(&Duplicate);
    let lost = (SHOP, Condition::Destroyed, 150..160);
    assert!(!is_duplicate(&[lost.clone(), (partner, Condition::Crashed, 100..170)]));
    assert!(is_duplicate(&[lost.clone(), (partner, Condition::Crashed, 100..105)]));
    assert!(is_duplicate(&[lost, (VAN, Condition::Crashed, 100..170)]));
    assert!(is_duplicate(&[(SHOP, Condition::Crashed, 150..160), (partner, Condition::Crashed, 100..170)]));
}

#[test]
fn a_message_is_repeated_only_with_those_that_followed_it() {
    let mut history = history(Role::Hub, SHOP, Topic::Reading);
    let [on, off] =
        [0, 1].map(|it| Delivery { at: at(120), ..history.clients[CONSUMER].deliveries[it].clone() });
    let crash = || (SHOP, Condition::Crashed, 110..120);
    history.clients[CONSUMER].deliveries.push(on);
    assert_eq!(violations(&mut history, &[crash()]), [Stale]);
    assert_eq!(violations(&mut history, &[crash(), (SHOP, Condition::FullDisk, 90..115)]), []);
    assert_eq!(violations(&mut history, &[crash(), (VAN, Condition::FullDisk, 90..115)]), [Stale]);
    assert_eq!(violations(&mut history, &[crash(), (SHOP, Condition::FullDisk, 90..102)]), [Stale]);
    history.clients[CONSUMER].deliveries.push(off);
    assert_eq!(violations(&mut history, &[crash()]), []);
}

#[test]
fn an_expired_message_may_come_back_only_after_a_set_clock_and_with_its_successors() {
    let mut history = history(Role::Hub, SHOP, Topic::Alert);
    let deliveries = &mut history.clients[CONSUMER].deliveries;
    let [expired, newer] = [0, 1].map(|it| Delivery { at: at(105), ..deliveries[it].clone() });
    deliveries.remove(0);
    deliveries.push(expired);
    let clock = || (SHOP, Condition::WrongClock, 50..100);
    let crash = || (SHOP, Condition::Crashed, 102..104);
    assert!(violations(&mut history, &[clock(), crash()]).contains(&Order));
    history.clients[CONSUMER].deliveries.push(newer);
    assert!(!violations(&mut history, &[clock(), crash()]).contains(&Order));
    assert!(violations(&mut history, &[crash()]).contains(&Order));
    assert!(violations(&mut history, &[clock()]).contains(&Order));
}

#[test]
fn an_expired_message_may_come_back_from_a_backup_under_a_wrong_clock() {
    let mut history = history(Role::Hub, SHOP, Topic::Alert);
    let deliveries = &mut history.clients[CONSUMER].deliveries;
    (deliveries[0].at, deliveries[1].at) = (at(160), at(130));
    deliveries.reverse();
    let mut is_reordered = |faults: &[_]| violations(&mut history, faults).contains(&Order);
    let clock = || (SHOP, Condition::WrongClock, 140..170);
    let restore = |backup| (SHOP, Condition::Restored(at(backup)), 145..150);
    assert!(!is_reordered(&[clock(), restore(120)]));
    assert!(is_reordered(&[clock(), restore(135)]));
    assert!(is_reordered(&[restore(120)]));
    assert!(is_reordered(&[clock()]));
}

#[test]
fn a_will_stays_only_if_its_gateway_has_lost_its_data_while_out_of_reach() {
    let mut history = history(Role::Backend, SERVER, Topic::Status);
    history.places.push(Place { site: SHOP, number: 1, has_clock: true });
    history.messages.push(Message {
        sent: vec![at(101)],
        acknowledged: Some(at(101)),
        ..Message::new(SENSOR, SHOP, Topic::Status, 1)
    });
    history.messages[..2].iter_mut().for_each(|it| it.is_will = true);
    let connections = &mut history.clients[SENSOR].connections;
    connections[0].period.end = at(100);
    connections[0].ending = Some(Ending::Closed);
    connections.push(Connection::opened(at(101)));
    history.retained.insert(SHOP, [("meter/status".to_owned(), 0)].into());
    let partner = history.partner(SHOP).unwrap();
    let mut is_wrong = |faults: &[_]| violations(&mut history, faults).contains(&Retained);
    let apart = || (SHOP, Condition::UnsetClock, 90..130);
    assert!(!is_wrong(&[apart(), (partner, Condition::Destroyed, 120..130)]));
    assert!(is_wrong(&[apart(), (partner, Condition::Destroyed, 200..210)]));
    assert!(is_wrong(&[(partner, Condition::Destroyed, 120..130)]));
    assert!(is_wrong(&[apart()]));
}

#[test]
fn a_full_disk_does_not_excuse_reordering() {
    let mut history = history(Role::Backend, SERVER, Topic::Reading);
    history.clients[CONSUMER].deliveries.reverse();
    assert_eq!(violations(&mut history, &[(SHOP, Condition::FullDisk, 90..120)]), [Order]);
}

#[test]
fn topics_stay_in_their_scope() {
    assert_eq!(violations(&mut history(Role::Hub, SHOP, Topic::Motion), &[]), []);
    assert_eq!(violations(&mut history(Role::Hub, VAN, Topic::Reading), &[]), [Leak]);
    assert_eq!(violations(&mut history(Role::Archive, SERVER, Topic::Motion), &[]), [Leak]);
}

#[test]
fn the_uplink_does_not_excuse_a_local_delay() {
    let mut history = history(Role::Hub, SHOP, Topic::Reading);
    history.clients[CONSUMER].deliveries[1].at += Duration::from_millis(300);
    assert_eq!(violations(&mut history, &[(SHOP, Condition::FullDisk, 90..120)]), []);
    assert_eq!(violations(&mut history, &[(SHOP, Condition::BadUplink, 90..120)]), [Delay]);
    assert_eq!(violations(&mut history, &[(SERVER, Condition::Crashed, 90..120)]), [Delay]);
}

#[test]
fn a_corrected_clock_does_not_excuse_a_wrong_time() {
    let mut history = history(Role::Archive, SERVER, Topic::Reading);
    history.clients[CONSUMER].deliveries[0].time = Some(StatedTime { seconds: 500.0, is_uncertain: false });
    history.clock_errors = vec![(SERVER, 380.0), (SHOP, 400.0)];
    assert_eq!(violations(&mut history, &[(SERVER, Condition::WrongClock, 50..120)]), [Time]);
    history.clock_errors.push((SERVER, 400.0));
    assert_eq!(violations(&mut history, &[(SERVER, Condition::WrongClock, 50..120)]), []);
    assert_eq!(violations(&mut history, &[(SERVER, Condition::WrongClock, 50..80)]), [Time]);
    assert_eq!(violations(&mut history, &[(SHOP, Condition::WrongClock, 50..120)]), [Time]);
}

#[test]
fn only_a_server_that_distrusts_its_clock_excuses_the_wrong_time_of_a_site() {
    let mut history = history(Role::Archive, SERVER, Topic::Reading);
    history.clients[CONSUMER].deliveries[0].time = Some(StatedTime { seconds: 500.0, is_uncertain: false });
    for (server_error, wrong, has_clock, expected) in [
        (-900.0, 55..120, true, &[][..]),
        (-900.0, 55..120, false, &[Time]),
        (-900.0, 55..80, true, &[Time]),
        (-900.0, 65..120, true, &[Time]),
        (900.0, 55..120, true, &[Time]),
    ] {
        history.clock_errors = vec![(SERVER, server_error), (SHOP, 400.0)];
        history.places[SHOP].has_clock = has_clock;
        let faults = [
            (SERVER, Condition::Stopped, 50..60),
            (SERVER, Condition::WrongClock, wrong),
            (SHOP, Condition::WrongClock, 50..120),
        ];
        assert_eq!(violations(&mut history, &faults), expected);
    }
}

#[test]
fn only_a_board_without_a_clock_takes_the_wrong_time_of_its_partner() {
    let mut history = history(Role::Archive, SERVER, Topic::Reading);
    history.clients[CONSUMER].deliveries[0].time = Some(StatedTime { seconds: 500.0, is_uncertain: false });
    history.places.push(Place { site: SHOP, number: 1, has_clock: true });
    let partner = history.partner(SHOP).unwrap();
    for (wrong, has_clock, expected) in
        [(partner, false, &[][..]), (partner, true, &[Time]), (VAN, false, &[Time])]
    {
        history.clock_errors = vec![(SERVER, -900.0), (wrong, 400.0)];
        history.places[SHOP].has_clock = has_clock;
        let faults = [
            (SERVER, Condition::Stopped, 50..60),
            (SERVER, Condition::WrongClock, 55..120),
            (wrong, Condition::WrongClock, 50..120),
        ];
        assert_eq!(violations(&mut history, &faults), expected);
    }
}

#[test]
fn a_message_expires_neither_early_nor_late() {
    let mut history = history(Role::Backend, SERVER, Topic::Alert);
    let clock = [(SHOP, Condition::WrongClock, 50..150)];
    history.clients[CONSUMER].deliveries[1].at = at(120);
    assert_eq!(violations(&mut history, &clock), [Expiry]);
    history.clients[CONSUMER].deliveries.pop();
    assert_eq!(violations(&mut history, &clock), [Lost]);
}

#[test]
fn a_connected_client_has_no_will_published() {
    let mut history = history(Role::Backend, SERVER, Topic::Status);
    history.messages[1].is_will = true;
    history.messages[1].acknowledged = None;
    assert_eq!(violations(&mut history, &[(SHOP, Condition::BadUplink, 90..120)]), [Will]);
}

#[test]
fn both_sides_of_a_scope_have_the_last_value() {
    let mut history = history(Role::Backend, SERVER, Topic::State);
    for (at_server, expected) in [(1, &[][..]), (0, &[Retained])] {
        history.retained.insert(SERVER, [("sites/shop/meter/state".to_owned(), at_server)].into());
        history.retained.insert(SHOP, [("meter/state".to_owned(), 1)].into());
        assert_eq!(violations(&mut history, &[]), expected);
    }
}

#[test]
fn a_will_may_overtake_only_while_the_gateways_of_its_site_are_apart() {
    let mut history = history(Role::Backend, SERVER, Topic::Status);
    history.places.push(Place { site: SHOP, number: 1, has_clock: true });
    history.messages[1].is_will = true;
    history.clients[CONSUMER].deliveries.reverse();
    let partner = history.partner(SHOP).unwrap();
    assert_eq!(violations(&mut history, &[(partner, Condition::UnsetClock, 90..130)]), []);
    assert_eq!(violations(&mut history, &[(partner, Condition::UnsetClock, 10..30)]), [Order]);
    assert_eq!(violations(&mut history, &[(VAN, Condition::UnsetClock, 90..130)]), [Order]);
    history.clients[SENSOR].connections[0].period.end = at(115);
    let mut is_reordered =
        |apart| violations(&mut history, &[(partner, Condition::UnsetClock, apart)]).contains(&Order);
    assert!(!is_reordered(110..130));
    assert!(is_reordered(120..130));
}

#[test]
fn a_resent_message_may_be_late_only_if_its_first_copy_has_expired() {
    for (resent, is_violation) in [(103, true), (115, false)] {
        let mut history = history(Role::Backend, SERVER, Topic::Alert);
        history.messages[0].sent.push(at(resent));
        history.clients[CONSUMER].deliveries[0].at = at(resent);
        history.clients[CONSUMER].deliveries.reverse();
        assert_eq!(violations(&mut history, &[]).contains(&Order), is_violation);
    }
}

#[test]
fn a_value_is_repeated_only_for_a_subscription_that_precedes_the_store() {
    for (subscribed, expected) in [(103, &[][..]), (150, &[Duplicate])] {
        let mut history = history(Role::Backend, SERVER, Topic::State);
        let consumer = &mut history.clients[CONSUMER];
        let ready = Some(at(subscribed));
        consumer.connections.push(Connection {
            ready,
            has_session: true,
            ..Connection::opened(at(subscribed))
        });
        consumer.deliveries.push(Delivery { at: at(160), ..consumer.deliveries[1].clone() });
        assert_eq!(violations(&mut history, &[]), expected);
    }
}

#[test]
fn a_retirement_removes_values_only_before_the_replacement_has_them() {
    let mut history = history(Role::Backend, SERVER, Topic::State);
    history.retained.insert(SHOP, [].into());
    for (retired, expected) in [(205, &[][..]), (215, &[Retained])] {
        history.retirements.insert(0, at(retired));
        assert_eq!(violations(&mut history, &[(SHOP, Condition::Destroyed, 200..210)]), expected);
    }
}

#[test]
fn a_status_is_repeated_only_after_an_older_will() {
    let mut history = history(Role::Backend, SERVER, Topic::Status);
    history.places.push(Place { site: SHOP, number: 1, has_clock: true });
    history.messages[0].is_will = true;
    let again = Delivery { at: at(150), ..history.clients[CONSUMER].deliveries[1].clone() };
    history.clients[CONSUMER].deliveries.push(again);
    let crash = [(SHOP, Condition::Crashed, 100..101)];
    assert!(violations(&mut history, &crash).contains(&Duplicate));
    history.clients[CONSUMER].deliveries[0].at = at(102);
    assert!(!violations(&mut history, &crash).contains(&Duplicate));
}

#[test]
fn a_server_doubts_a_clock_that_went_back_only_until_a_peer_agrees() {
    for (has_clock, expected) in [(false, vec![]), (true, vec![Time])] {
        let mut history = history(Role::Archive, SERVER, Topic::Reading);
        history.places.iter_mut().for_each(|place| place.has_clock = has_clock);
        history.clients[CONSUMER].deliveries[0].time.as_mut().unwrap().is_uncertain = true;
        let faults = [(SERVER, Condition::WrongClock, 1..6), (SERVER, Condition::Crashed, 5..7)];
        assert_eq!(violations(&mut history, &faults), expected);
    }
}
