//! Histories with injected bugs, which the checker must detect.

use std::ops::Range;
use std::time::Duration;

use super::check::{self, Kind};
use super::excuses::EXCUSES;
use super::explain;
use super::history::{Cause, Entry, Event, Eviction, History, MESH, MessageId, Outage, Presence};

type Step = (&'static str, Event);

fn id(number: u32) -> MessageId {
    MessageId { publisher: "pub", number }
}

fn connect(client: &'static str, gateway: usize, session: Presence) -> Vec<Step> {
    vec![(client, Event::Connecting { gateway }), (client, Event::Connected { gateway, session })]
}

fn publish(numbers: &[u32]) -> Vec<Step> {
    let events = |number: &u32| {
        [Event::Sent { message: id(*number), topic: 0, qos: 2 }, Event::Acknowledged(id(*number))]
    };
    numbers.iter().flat_map(events).map(|event| ("pub", event)).collect()
}

fn deliver(numbers: &[u32]) -> Vec<Step> {
    numbers
        .iter()
        .map(|number| ("sub", Event::Delivered { message: id(*number), qos: 2, packet_id: 1 }))
        .collect()
}

fn deliver_at_qos_1(number: u32) -> Vec<Step> {
    vec![("sub", Event::Delivered { message: id(number), qos: 1, packet_id: 1 })]
}

fn close(client: &'static str) -> Vec<Step> {
    vec![(client, Event::Closed(String::new()))]
}

fn reconnect(client: &'static str, gateway: usize, session: Presence) -> Vec<Step> {
    [close(client), connect(client, gateway, session)].concat()
}

fn wait(secs: usize) -> Vec<Step> {
    vec![(MESH, Event::Note(String::new())); secs]
}

/// Returns a history with one step per second. A subscriber on gateway 1 has subscribed after 2 s, and a
/// publisher on gateway 0 has sent messages 1 to 3 after 10 s. `rest` follows.
fn history(session: Presence, rest: &[Vec<Step>]) -> History {
    let start = [
        connect("sub", 1, session),
        vec![("sub", Event::Subscribed(0))],
        connect("pub", 0, Presence::Absent),
        publish(&[1, 2, 3]),
    ];
    let steps = start.iter().chain(rest).flatten().cloned().zip(0..);
    let entries = steps.map(|((client, event), secs)| Entry { at: Duration::from_secs(secs), client, event });
    History { entries: entries.collect(), ..History::default() }
}

fn persistent(rest: &[Vec<Step>]) -> History {
    history(Presence::Absent, rest)
}

fn isolated(history: History, gateway: usize, from_secs: u64) -> History {
    with_outage(history, Cause::Network, gateway, from_secs..60)
}

fn with_outage(mut history: History, cause: Cause, gateway: usize, secs: Range<u64>) -> History {
    let [from, until] = [secs.start, secs.end].map(Duration::from_secs);
    history.outages.push(Outage { side: vec![gateway], from, until, cause });
    history
}

fn kinds(history: &History) -> Vec<Kind> {
    check::all(history).1.iter().map(|violation| violation.kind).collect()
}

#[test]
fn loss_duplication_and_reordering_are_detected() {
    assert!(kinds(&persistent(&[deliver(&[1, 2, 3])])).is_empty());
    assert_eq!(kinds(&persistent(&[deliver(&[1, 2])])), [Kind::Lost]);
    assert_eq!(kinds(&persistent(&[deliver(&[1, 2, 3, 2])])), [Kind::Duplicated]);
    assert_eq!(kinds(&persistent(&[deliver(&[1, 3, 2])])), [Kind::Reordered]);
    assert_eq!(kinds(&persistent(&[deliver(&[1, 2, 3, 4])])), [Kind::Other]);
}

#[test]
fn clean_subscriber_may_miss_messages_only_between_connections() {
    let reconnect = reconnect("sub", 1, Presence::Clean);
    assert_eq!(kinds(&history(Presence::Clean, &[deliver(&[1, 3])])), [Kind::Gap]);
    assert_eq!(kinds(&history(Presence::Clean, &[deliver(&[1, 2])])), [Kind::Gap]);
    assert!(kinds(&history(Presence::Clean, &[deliver(&[1]), reconnect, deliver(&[3])])).is_empty());
}

#[test]
fn wrong_statuses_and_second_connections_are_detected() {
    let device = |events: Vec<Event>| {
        let events: Vec<Step> = events.into_iter().map(|event| ("dev", event)).collect();
        kinds(&persistent(&[deliver(&[1, 2, 3]), connect("dev", 0, Presence::Clean), events]))
    };
    let status = |payload: &str| Event::Status { gateway: 2, payload: Some(payload.to_owned()) };
    assert!(device(vec![status("online 1"), Event::OpenConnections(1)]).is_empty());
    assert_eq!(device(vec![status("offline 1")]), [Kind::WrongStatus]);
    assert_eq!(device(vec![Event::Status { gateway: 2, payload: None }]), [Kind::WrongStatus]);
    assert_eq!(device(vec![Event::Closed(String::new()), status("online 1")]), [Kind::WrongStatus]);
    assert_eq!(device(vec![Event::OpenConnections(2)]), [Kind::SeveralConnections]);
}

#[test]
fn loss_is_allowed_only_if_the_subscription_was_made_during_the_outage() {
    let lossy = || persistent(&[deliver(&[1, 2])]);
    assert!(kinds(&isolated(lossy(), 0, 0)).is_empty());
    assert_eq!(kinds(&isolated(lossy(), 0, 4)), [Kind::Lost]);
    assert_eq!(kinds(&isolated(lossy(), 2, 0)), [Kind::Lost]);
}

#[test]
fn a_destroyed_disk_excuses_only_the_messages_that_could_not_leave_it() {
    let destroyed = |mut history: History| {
        let from = Duration::from_secs(30);
        history.outages.push(Outage { side: vec![0], from, until: 2 * from, cause: Cause::DiskLost });
        kinds(&history)
    };
    assert_eq!(destroyed(persistent(&[deliver(&[1, 2])])), [Kind::Lost]);
    assert!(destroyed(isolated(persistent(&[deliver(&[1, 2])]), 0, 4)).is_empty());
    let full_until = |secs| History {
        full_disks: vec![(1, Duration::from_secs(4)..=Duration::from_secs(secs))],
        ..persistent(&[deliver(&[1, 2])])
    };
    assert_eq!((destroyed(full_until(20)), destroyed(full_until(40))), (vec![Kind::Lost], vec![]));
}

#[test]
fn a_destroyed_disk_excuses_only_the_shared_messages_that_may_have_been_queued() {
    let destroyed = |last: Vec<Step>| {
        let mut history = persistent(&[deliver(&[1, 2]), last]);
        history.entries.iter_mut().filter(|it| it.client == "sub").for_each(|it| it.client = "worker-a");
        let from = Duration::from_secs(30);
        history.outages.push(Outage { side: vec![1], from, until: 2 * from, cause: Cause::DiskLost });
        kinds(&history)
    };
    assert_eq!(destroyed(Vec::new()), [Kind::Lost]);
    assert!(destroyed(vec![("sub", Event::Closed(String::new()))]).is_empty());
}

#[test]
fn a_subscription_that_a_new_session_does_not_repeat_is_owed_only_its_earlier_messages() {
    let moved = |second_connection, delivered: &[u32]| {
        let subscribe = vec![("sub", Event::Subscribed(0))];
        let steps = [
            connect("sub", 2, Presence::Absent),
            publish(&[4]),
            second_connection,
            subscribe,
            deliver(delivered),
        ];
        kinds(&isolated(persistent(&steps), 1, 10))
    };
    assert!(moved(connect("sub", 2, Presence::Present), &[1, 2, 3]).is_empty());
    assert_eq!(moved(connect("sub", 2, Presence::Present), &[1, 2]), [Kind::Lost]);
    assert_eq!(moved(Vec::new(), &[1, 2, 3]), [Kind::Lost]);
}

#[test]
fn subscriber_move_across_an_outage_allows_duplicates_and_reordering_but_no_loss() {
    let moved =
        |session, after: &[u32]| persistent(&[deliver(&[2]), connect("sub", 2, session), deliver(after)]);
    assert!(kinds(&isolated(moved(Presence::Absent, &[1, 2, 3]), 1, 10)).is_empty());
    assert_eq!(kinds(&isolated(moved(Presence::Absent, &[3]), 1, 10)), [Kind::Lost]);
    assert_eq!(kinds(&moved(Presence::Absent, &[1, 3])), [Kind::Reordered, Kind::SessionLost]);

    let mut resumed = isolated(moved(Presence::Present, &[1, 2, 3]), 1, 10);
    assert!(kinds(&resumed).is_empty());
    resumed.outages[0].cause = Cause::Down;
    assert_eq!(kinds(&resumed), [Kind::Duplicated]);
}

#[test]
fn a_move_that_the_publisher_cannot_see_allows_reordering_only_among_many_gateways() {
    let moved = |other_gateway, after: &[u32]| {
        let other = connect("other", other_gateway, Presence::Clean);
        isolated(persistent(&[other, connect("sub", 2, Presence::Present), deliver(after)]), 0, 4)
    };
    assert!(kinds(&moved(3, &[3, 1, 2])).is_empty());
    assert_eq!(kinds(&moved(3, &[3, 1])), [Kind::Lost]);
    assert_eq!(kinds(&moved(3, &[1, 2, 3, 1])), [Kind::Duplicated]);
    assert_eq!(kinds(&moved(2, &[1, 3, 2])), [Kind::Reordered]);
}

#[test]
fn a_move_to_a_full_disk_allows_reordering_but_no_loss() {
    let moved = |full, after: &[u32]| History {
        full_disks: vec![(full, Duration::from_secs(4)..=Duration::from_secs(60))],
        ..persistent(&[connect("sub", 2, Presence::Present), deliver(after)])
    };
    assert!(kinds(&moved(2, &[3, 1, 2])).is_empty());
    assert_eq!(kinds(&moved(2, &[3, 1])), [Kind::Lost]);
    assert_eq!(kinds(&moved(3, &[1, 3, 2])), [Kind::Reordered]);
}

#[test]
fn publisher_move_allows_reordering_only_across_it() {
    let moved = |order: &[u32]| {
        isolated(persistent(&[connect("pub", 2, Presence::Absent), publish(&[4, 5]), deliver(order)]), 0, 10)
    };
    assert!(kinds(&moved(&[4, 5, 1, 2, 3])).is_empty());
    assert_eq!(kinds(&moved(&[1, 2, 3, 5, 4])), [Kind::Reordered]);
}

#[test]
fn a_publisher_keeps_its_order_across_a_move_without_an_outage() {
    let moved = || persistent(&[connect("pub", 2, Presence::Present), publish(&[4]), deliver(&[1, 2, 4, 3])]);
    assert_eq!(kinds(&moved()), [Kind::Reordered]);
    assert!(kinds(&isolated(moved(), 1, 8)).is_empty());
    assert_eq!(kinds(&isolated(moved(), 3, 8)), [Kind::Reordered]);
    assert_eq!(kinds(&with_outage(moved(), Cause::Network, 1, 4..6)), [Kind::Reordered]);
}

#[test]
fn explanation_shows_the_history_of_the_message() {
    let history = persistent(&[deliver(&[1, 3])]);
    let text = explain::run(&history, &check::all(&history).1, false);
    assert!(text.contains("sub never got pub#2") && text.contains("sends pub#2 at QoS 2"), "{text}");
}

#[test]
fn a_late_message_is_not_excused_by_counting_it_as_lost() {
    let late = |counted| {
        let history = persistent(&[deliver(&[3, 1, 2]), vec![("sub", Event::Counted(counted))]]);
        kinds(&History { has_quota: true, ..isolated(history, 1, 4) })
    };
    assert_eq!(late(0), [Kind::Reordered, Kind::Reordered]);
    assert_eq!(late(2), [Kind::Overcounted, Kind::Reordered, Kind::Reordered]);
}

#[test]
fn the_manual_states_every_excuse() {
    let pages = concat!(
        include_str!("../../../../docs/reference/delivery.md"),
        include_str!("../../../../docs/reference/failures.md"),
    );
    let manual = Vec::from_iter(pages.split_whitespace()).join(" ");
    for description in EXCUSES {
        assert!(manual.contains(description.manual), "{:?}", description.excuse);
    }
}

#[test]
fn the_report_has_the_share_of_each_excuse() {
    let (mut report, _) = check::all(&isolated(persistent(&[deliver(&[1, 2])]), 0, 0));
    report.add(check::all(&persistent(&[deliver(&[1, 2, 3])])).0);
    assert!(report.to_string().contains("before a subscription was known: 1 of 6 (16.67 %)"), "{report}");
}

#[test]
fn an_unacknowledged_message_may_be_lost() {
    let unacknowledged = ("pub", Event::Sent { message: id(4), topic: 0, qos: 2 });
    assert!(kinds(&persistent(&[deliver(&[1, 2, 3]), vec![unacknowledged]])).is_empty());
}

#[test]
fn a_reconnection_repeats_only_the_qos_1_messages_in_flight_and_only_once() {
    let repeated = |between: &[Vec<Step>]| {
        kinds(&persistent(&[deliver(&[1, 2, 3]), between.concat(), deliver_at_qos_1(3)]))
    };
    let back = || reconnect("sub", 1, Presence::Present);
    assert!(repeated(&[back()]).is_empty());
    assert_eq!(repeated(&[]), [Kind::Duplicated]);
    assert_eq!(repeated(&[wait(5), back()]), [Kind::Duplicated]);
    assert_eq!(repeated(&[back(), deliver_at_qos_1(3)]), [Kind::Duplicated]);
    assert_eq!(repeated(&[reconnect("pub", 0, Presence::Present)]), [Kind::Duplicated]);
}

#[test]
fn a_crash_repeats_only_the_recent_qos_1_messages_of_its_own_clients() {
    let stopped = |gateway, secs, again| {
        let steps = [deliver(&[1, 2, 3]), wait(60), reconnect("sub", 1, Presence::Present), again];
        with_outage(persistent(&steps), Cause::Down, gateway, secs..70)
    };
    assert!(kinds(&stopped(1, 20, deliver_at_qos_1(3))).is_empty());
    assert_eq!(kinds(&stopped(1, 20, deliver(&[3]))), [Kind::Duplicated]);
    assert_eq!(kinds(&stopped(1, 60, deliver_at_qos_1(3))), [Kind::Duplicated]);
    assert_eq!(kinds(&stopped(2, 20, deliver_at_qos_1(3))), [Kind::Duplicated]);
    let shutdowns = vec![Duration::from_secs(20)];
    assert_eq!(kinds(&History { shutdowns, ..stopped(1, 20, deliver_at_qos_1(3)) }), [Kind::Duplicated]);
}

#[test]
fn a_message_arrives_once_for_each_transmission_at_qos_1() {
    let resent = |qos, deliveries| {
        let sent = vec![("pub", Event::Sent { message: id(4), topic: 0, qos }); 2];
        kinds(&persistent(&[deliver(&[1, 2, 3]), sent, vec![deliver_at_qos_1(4); deliveries].concat()]))
    };
    assert!(resent(1, 2).is_empty());
    assert_eq!(resent(1, 3), [Kind::Duplicated]);
    assert_eq!(resent(2, 2), [Kind::Duplicated]);
}

#[test]
fn two_members_get_a_shared_message_only_after_a_fault_on_its_way() {
    let cut_off = |gateway| {
        let again = vec![("worker-b", Event::Delivered { message: id(3), qos: 1, packet_id: 1 })];
        let mut history = persistent(&[deliver(&[1, 2, 3]), connect("worker-b", 2, Presence::Absent), again]);
        history.entries.iter_mut().filter(|it| it.client == "sub").for_each(|it| it.client = "worker-a");
        kinds(&isolated(history, gateway, 12))
    };
    assert!(cut_off(1).is_empty());
    assert_eq!(cut_off(3), [Kind::Duplicated]);
}

#[test]
fn an_unsubscribe_excuses_only_the_messages_of_its_topic_that_are_under_way() {
    let leaving = |topic, delivered: &[u32], secs| {
        kinds(&persistent(&[deliver(delivered), wait(secs), vec![("sub", Event::Unsubscribing(topic))]]))
    };
    assert!(leaving(0, &[1, 2], 0).is_empty());
    assert_eq!(leaving(1, &[1, 2], 0), [Kind::Lost]);
    assert_eq!(leaving(0, &[1, 2], 30), [Kind::Lost]);
    assert_eq!(leaving(0, &[1, 3], 0), [Kind::Lost]);
    assert_eq!(leaving(0, &[1, 3, 2], 0), [Kind::Reordered]);
}

#[test]
fn a_lost_only_copy_excuses_only_the_messages_that_it_may_have_had() {
    let lost = |before: &[u32], secs, after| {
        let subscribe = vec![("sub", Event::Subscribed(0))];
        let steps = [deliver(before), wait(30), reconnect("sub", 1, Presence::Absent), subscribe, after];
        History { without_replicas: vec![1], ..with_outage(persistent(&steps), Cause::DiskLost, 1, secs..42) }
    };
    assert!(kinds(&lost(&[1, 2], 15, vec![])).is_empty());
    assert_eq!(kinds(&lost(&[1, 2], 40, vec![])), [Kind::Lost]);
    assert_eq!(kinds(&lost(&[1, 3], 15, vec![])), [Kind::Lost]);
    assert_eq!(kinds(&lost(&[1, 3, 2], 15, vec![])), [Kind::Reordered]);
    assert_eq!(kinds(&lost(&[1, 2, 3], 15, publish(&[4]))), [Kind::Lost]);
    let replicated = History { without_replicas: vec![], ..lost(&[1, 2], 15, vec![]) };
    assert_eq!(kinds(&isolated(replicated, 3, 10)), [Kind::Lost, Kind::SessionLost]);
}

#[test]
fn a_restored_session_keeps_the_subscriptions_of_its_backup() {
    let restored = |backup_secs| {
        let steps = [deliver(&[1, 2, 3]), wait(10), reconnect("sub", 1, Presence::Present), publish(&[4])];
        let rollbacks = vec![Duration::from_secs(backup_secs)..=Duration::from_secs(20)];
        kinds(&History {
            without_replicas: vec![1],
            rollbacks,
            ..with_outage(persistent(&steps), Cause::DiskLost, 1, 20..22)
        })
    };
    assert!(restored(1).is_empty());
    assert_eq!(restored(10), [Kind::Lost]);
}

#[test]
fn a_subscription_is_lost_with_a_former_gateway_only_if_that_was_cut_off_ever_since() {
    let moved = |cut_off: Range<u64>| {
        let steps = [deliver(&[1, 2, 3]), reconnect("sub", 2, Presence::Present), wait(60), publish(&[4])];
        let history = with_outage(persistent(&steps), Cause::Network, 1, cut_off);
        kinds(&with_outage(history, Cause::DiskLost, 1, 20..25))
    };
    assert!(moved(0..22).is_empty());
    assert_eq!(moved(4..22), [Kind::Lost]);
    assert_eq!(moved(0..18), [Kind::Lost]);
}

#[test]
fn a_move_across_an_outage_excuses_nothing_long_before_or_after_it() {
    let moved = |secs_before, secs_after| {
        let steps = [
            deliver(&[1, 3]),
            wait(secs_before),
            reconnect("sub", 2, Presence::Present),
            wait(secs_after),
            deliver(&[2, 3]),
        ];
        kinds(&isolated(persistent(&steps), 1, 10 + secs_before as u64))
    };
    assert!(moved(0, 45).is_empty());
    assert_eq!(moved(30, 0), [Kind::Reordered, Kind::Duplicated]);
    assert_eq!(moved(0, 90), [Kind::Reordered, Kind::Duplicated]);
}

#[test]
fn a_count_covers_only_the_messages_that_were_dropped() {
    let counted = |count, client: &str, dropped: &[u32]| {
        let eviction = |number: &u32| Eviction {
            at: Duration::from_secs(10),
            gateway: 1,
            client: client.to_owned(),
            message: id(*number),
            is_replica: false,
        };
        let evictions = dropped.iter().map(eviction).collect();
        History {
            has_quota: true,
            evictions,
            ..persistent(&[deliver(&[3]), vec![("sub", Event::Counted(count))]])
        }
    };
    assert!(kinds(&counted(2, "sub", &[1, 2])).is_empty());
    assert_eq!(kinds(&counted(1, "sub", &[1, 2])), [Kind::Lost]);
    assert_eq!(kinds(&counted(2, "sub", &[1])), [Kind::Overcounted, Kind::Lost]);
    assert_eq!(kinds(&counted(2, "sub", &[1, 3])), [Kind::Overcounted, Kind::Lost]);
    assert_eq!(kinds(&counted(3, "sub", &[1, 2, 3])), [Kind::Overcounted]);
    assert_eq!(kinds(&counted(2, "other", &[1, 2])), [Kind::Overcounted, Kind::Lost, Kind::Lost]);
    assert_eq!(kinds(&History { has_quota: false, ..counted(2, "sub", &[1, 2]) }), [Kind::Lost, Kind::Lost]);
}

#[test]
fn a_delivered_message_counts_as_dropped_only_after_a_crash_of_its_gateway() {
    let after_crash_of = |gateway| {
        let at = Duration::from_secs(25);
        let eviction =
            Eviction { at, gateway: 1, client: "sub".to_owned(), message: id(3), is_replica: false };
        let history = persistent(&[deliver(&[1, 2]), deliver_at_qos_1(3), vec![("sub", Event::Counted(1))]]);
        let history = History { has_quota: true, evictions: vec![eviction], ..history };
        kinds(&with_outage(history, Cause::Down, gateway, 20..24))
    };
    assert!(after_crash_of(1).is_empty());
    assert_eq!(after_crash_of(0), [Kind::Overcounted]);
}

#[test]
fn a_lost_disk_excuses_only_a_will_that_no_other_gateway_had() {
    // The device is connected to gateway 2 from 15 s to 26 s.
    let lost = |gateway, isolated_secs, later, payload: &str| {
        let status = vec![("dev", Event::Status { gateway: 0, payload: Some(payload.to_owned()) })];
        let steps = [
            deliver(&[1, 2, 3]),
            connect("dev", 2, Presence::Clean),
            wait(10),
            close("dev"),
            wait(60),
            later,
            status,
        ];
        kinds(&with_outage(
            isolated(persistent(&steps), gateway, isolated_secs),
            Cause::DiskLost,
            gateway,
            40..50,
        ))
    };
    assert!(lost(2, 14, vec![], "online").is_empty());
    assert_eq!(lost(2, 20, vec![], "online"), [Kind::WrongStatus]);
    assert_eq!(lost(2, 35, vec![], "online"), [Kind::WrongStatus]);
    assert_eq!(lost(3, 14, vec![], "online"), [Kind::WrongStatus]);
    assert_eq!(lost(2, 14, connect("dev", 2, Presence::Clean), "offline"), [Kind::WrongStatus]);
}

#[test]
fn a_restarted_replica_forgets_only_the_will_of_a_clean_session() {
    // The device is connected to gateway 2 from 15 s to 26 s, and the other two restart at 22 s.
    let lost = |session| {
        let status = vec![("dev", Event::Status { gateway: 0, payload: Some("online".to_owned()) })];
        let device = [connect("dev", 2, session), wait(10), close("dev")].concat();
        let history = isolated(persistent(&[deliver(&[1, 2, 3]), device, wait(60), status]), 2, 20);
        let history = with_outage(with_outage(history, Cause::Down, 0, 22..24), Cause::Down, 1, 22..24);
        kinds(&with_outage(history, Cause::DiskLost, 2, 40..50))
    };
    assert!(lost(Presence::Clean).is_empty());
    assert_eq!(lost(Presence::Absent), [Kind::WrongStatus]);
}

#[test]
fn a_full_disk_excuses_a_will_only_if_it_is_lost_first_and_has_no_replica() {
    // The device is connected to gateway 2 from 15 s to 26 s.
    let lost = |full_until_secs, without_replicas| {
        let status = vec![("dev", Event::Status { gateway: 0, payload: Some("online".to_owned()) })];
        let device = [connect("dev", 2, Presence::Clean), wait(10), close("dev")].concat();
        let history = History {
            full_disks: vec![(2, Duration::from_secs(20)..=Duration::from_secs(full_until_secs))],
            without_replicas,
            ..persistent(&[deliver(&[1, 2, 3]), device, wait(60), status])
        };
        kinds(&with_outage(history, Cause::DiskLost, 2, 40..50))
    };
    assert!(lost(45, vec![2]).is_empty());
    assert_eq!(lost(30, vec![2]), [Kind::WrongStatus]);
    assert_eq!(lost(45, vec![]), [Kind::WrongStatus]);
}

#[test]
fn a_connected_device_is_offline_only_if_a_gateway_that_missed_it_has_lost_its_disk() {
    let lost = |isolated_gateway, isolated_secs, payload: Option<&str>| {
        let status = vec![("dev", Event::Status { gateway: 0, payload: payload.map(str::to_owned) })];
        let history =
            persistent(&[deliver(&[1, 2, 3]), connect("dev", 2, Presence::Clean), wait(60), status]);
        kinds(&with_outage(
            with_outage(history, Cause::Network, isolated_gateway, isolated_secs),
            Cause::DiskLost,
            0,
            40..50,
        ))
    };
    assert!(lost(2, 20..60, Some("offline")).is_empty());
    assert_eq!(lost(2, 20..60, None), [Kind::WrongStatus]);
    for (gateway, secs) in [(2, 20..35), (2, 38..60), (1, 20..60), (0, 20..60)] {
        assert_eq!(lost(gateway, secs, Some("offline")), [Kind::WrongStatus]);
    }
}

#[test]
fn a_third_gateway_holds_up_messages_only_with_a_backlog_and_a_client_that_moves() {
    let moved = |backlog, arrival| {
        let start = [deliver(&[1, 2, 3]), connect("other", 3, Presence::Absent), backlog, arrival];
        let steps = [
            start.concat(),
            publish(&[4]),
            reconnect("pub", 2, Presence::Present),
            publish(&[5]),
            deliver(&[5, 4]),
        ];
        kinds(&isolated(persistent(&steps), 3, 16))
    };
    let message = MessageId { publisher: "other", number: 1 };
    let backlog = || vec![("other", Event::Sent { message, topic: 0, qos: 1 })];
    let arrival = || reconnect("other", 0, Presence::Present);
    assert!(moved(backlog(), arrival()).is_empty());
    assert_eq!(moved(vec![], arrival()), [Kind::Reordered]);
    assert_eq!(moved(backlog(), vec![]), [Kind::Reordered]);
}

#[test]
fn a_status_survives_lost_disks_if_there_is_time_to_copy_it() {
    let lost = |second_secs| {
        let status = vec![("dev", Event::Status { gateway: 0, payload: None })];
        let history = persistent(&[
            deliver(&[1, 2, 3]),
            connect("dev", 0, Presence::Clean),
            close("dev"),
            wait(60),
            status,
        ]);
        kinds(&with_outage(
            with_outage(history, Cause::DiskLost, 0, 30..35),
            Cause::DiskLost,
            1,
            second_secs..70,
        ))
    };
    assert!(lost(33).is_empty());
    assert_eq!(lost(60), [Kind::WrongStatus]);
}
