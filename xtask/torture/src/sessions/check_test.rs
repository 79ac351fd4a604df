//! Histories with injected bugs, which the checker must detect.

use std::time::Duration;

use super::check::{self, Kind};
use super::explain;
use super::history::{Cause, Entry, Event, History, MessageId, Outage, Presence};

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

fn isolated(mut history: History, gateway: usize, from_secs: u64) -> History {
    let from = Duration::from_secs(from_secs);
    history.outages.push(Outage {
        side: vec![gateway],
        from,
        until: Duration::from_secs(60),
        cause: Cause::Network,
    });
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
fn qos_1_may_repeat_and_unacknowledged_messages_may_be_lost() {
    let repeated = ("sub", Event::Delivered { message: id(1), qos: 1, packet_id: 1 });
    let unacknowledged = ("pub", Event::Sent { message: id(4), topic: 0, qos: 2 });
    assert!(kinds(&persistent(&[deliver(&[1, 2, 3]), vec![repeated, unacknowledged]])).is_empty());
}

#[test]
fn clean_subscriber_may_miss_messages_only_between_connections() {
    let reconnect =
        [vec![("sub", Event::Closed(String::new()))], connect("sub", 1, Presence::Clean)].concat();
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
fn only_the_topic_that_a_client_leaves_is_no_longer_owed() {
    let leaving = |topic| kinds(&persistent(&[deliver(&[1, 2]), vec![("sub", Event::Unsubscribing(topic))]]));
    assert_eq!((leaving(0), leaving(1)), (vec![], vec![Kind::Lost]));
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
fn a_quota_excuses_no_more_losses_than_were_counted() {
    let counted = |count, has_quota| {
        kinds(&History { has_quota, ..persistent(&[deliver(&[3]), vec![("sub", Event::Counted(count))]]) })
            .len()
    };
    assert_eq!([counted(2, true), counted(1, true), counted(2, false)], [0, 1, 2]);
}

#[test]
fn a_delivered_message_must_not_be_counted_as_lost() {
    let history = persistent(&[deliver(&[3]), vec![("sub", Event::Counted(3))]]);
    assert_eq!(kinds(&History { has_quota: true, ..history }), [Kind::Overcounted]);
}

#[test]
fn a_publisher_keeps_its_order_across_a_move_without_an_outage() {
    let moved = || persistent(&[connect("pub", 2, Presence::Present), publish(&[4]), deliver(&[1, 2, 4, 3])]);
    assert_eq!(kinds(&moved()), [Kind::Reordered]);
    assert!(kinds(&isolated(moved(), 1, 8)).is_empty());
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
