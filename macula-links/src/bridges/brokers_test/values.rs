//! The comparison of retained values with brokers that reveal all, some or none of theirs.

use super::*;

const REVEALS: [Reveals; 3] = [Reveals::Always, Reveals::WithoutWildcards, Reveals::Never];

impl House {
    /// Publishes more retained readings than are looked up at a time.
    async fn retain_readings(&self, qos: u8) -> Vec<String> {
        for number in 100..200 {
            self.publish(&format!("meter/{number}"), "1", qos, true).await;
        }
        sleep(Duration::from_secs(70)).await;
        (100..200).map(|number| format!("meter/{number} 1")).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_values_are_not_sent_again() {
    for reveals in REVEALS {
        for (protocol, keys, qos) in [
            ("3.1.1", "qos = 1", 1),
            ("5", "qos = 0", 0),
            ("3.1.1", "queue = false", 0),
            ("5", "direction = 'both', qos = 1", 1),
        ] {
            let case = format!("{reveals:?} {protocol} {keys}");
            let mut house =
                House::start(Quirks { reveals, ..Quirks::default() }, &mapping(protocol, keys)).await;
            let readings = house.retain_readings(qos).await;
            house.reconnect().await;
            house.reconnect().await;
            assert_eq!(house.broker.accepted(), readings, "{case}");
            // The watermark of unqueued values follows the real clock, which has hardly moved.
            if reveals != Reveals::Never || keys != "queue = false" {
                house.restart().await;
                sleep(Duration::from_secs(20)).await;
                assert_eq!(house.broker.accepted(), readings, "after a restart: {case}");
            }
            assert_eq!((house.info().refused, house.warning()), (0, String::new()), "{case}");
            let state = house.broker.0.lock();
            assert!(state.subscriptions.keys().all(|filter| filter == "#"), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_values_are_not_sent_to_a_new_session_or_without_the_flag() {
    for setting in ["clean_session = true", "outgoing_retain = false"] {
        let house =
            House::start(Quirks::default(), &format!("{setting}\n{}", mapping("3.1.1", "qos = 1"))).await;
        let readings = house.retain_readings(1).await;
        house.reconnect().await;
        assert_eq!(house.broker.accepted(), readings, "{setting}");
    }
}

#[tokio::test(start_paused = true)]
async fn broker_that_refuses_lookups_gets_only_the_changes() {
    for (protocol, reaction) in
        [("3.1.1", Reaction::Close), ("3.1.1", Reaction::Ignore), ("5", Reaction::Code(0x87))]
    {
        let quirks = Quirks { reaction, refuses_subscriptions: true, ..Quirks::default() };
        let house = House::start(quirks, &mapping(protocol, "qos = 1")).await;
        let mut expected = house.retain_readings(1).await;
        house.broker.0.lock().is_silent = true;
        house.publish("door", "open", 0, true).await;
        sleep(Duration::from_secs(1)).await;
        house.reconnect().await;
        house.reconnect().await;
        expected.push("door open".into());
        assert_eq!(house.broker.accepted(), expected, "{reaction:?}");
        assert!(house.broker.0.lock().connections <= 6, "{reaction:?}");
        assert_eq!(house.warning().contains("does not tolerate"), protocol != "5", "{reaction:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn broker_gets_exactly_the_values_that_it_has_lost() {
    for reveals in [Reveals::Always, Reveals::WithoutWildcards] {
        let mut house =
            House::start(Quirks { reveals, ..Quirks::default() }, &mapping("3.1.1", "qos = 1")).await;
        let readings = house.retain_readings(1).await;
        house.broker.0.lock().retained.insert("meter/150".into(), "0".into());
        house.broker.0.lock().retained.remove("meter/199");
        house.reconnect().await;
        assert_eq!(house.broker.accepted()[100..], ["meter/150 1", "meter/199 1"]);

        house.broker.0.lock().retained.clear();
        house.reconnect().await;
        assert_eq!((house.broker.retained(), house.broker.accepted().len()), (readings.clone(), 202));

        // After a restart, only the next change shows that the broker's silence has a meaning.
        house.broker.0.lock().retained.clear();
        house.restart().await;
        sleep(Duration::from_secs(20)).await;
        house.publish("meter/100", "1", 1, true).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!((house.broker.retained(), house.broker.accepted().len()), (readings, 302));
    }
}

#[tokio::test(start_paused = true)]
async fn broker_without_values_or_session_gets_all_values_even_if_it_reveals_none() {
    let quirks = Quirks { reveals: Reveals::Never, ..Quirks::default() };
    let house = House::start(quirks, &mapping("3.1.1", "qos = 1")).await;
    let readings = house.retain_readings(1).await;
    *house.broker.0.lock() = State { quirks, ..State::default() };
    house.reconnect().await;
    assert_eq!((house.broker.retained(), house.broker.accepted().len()), (readings, 100));
}

#[tokio::test(start_paused = true)]
async fn silence_does_not_overwrite_a_newer_setting() {
    for reveals in REVEALS {
        for (is_during_outage, ends_session, restarts) in [
            (false, false, false),
            (false, true, false),
            (true, false, false),
            (true, true, false),
            (true, false, true),
        ] {
            let case = format!("{reveals:?} {is_during_outage} {ends_session} {restarts}");
            let settings = mapping("3.1.1", "direction = 'both', qos = 1");
            let mut house = House::start(Quirks { reveals, ..AWS }, &settings).await;
            house.publish("heating", "18", 1, true).await;
            sleep(Duration::from_secs(10)).await;
            house.broker.set_down(is_during_outage);
            house.broker.publish("heating", "23", 1, true);
            sleep(Duration::from_secs(1)).await;
            house.cut_off().await;
            house.publish("door", "open", 1, true).await;
            if ends_session {
                house.broker.0.lock().end_session();
            }
            if restarts {
                house.bridge = None;
                house.broker.set_down(false);
                house.restart().await;
            }
            house.reconnect().await;
            assert_eq!(house.broker.retained(), ["door open", "heating 23"], "{case}");
            let local = if reveals == Reveals::Never { "heating 18" } else { "heating 23" };
            assert_eq!(house.retained().await, ["door open", local], "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn setting_that_a_client_puts_back_is_not_taken_for_a_crash() {
    let quirks = Quirks { clears_flag: true, ..Quirks::default() };
    let house = House::start(quirks, &mapping("3.1.1", "direction = 'both', qos = 1")).await;
    for degrees in ["18", "20"] {
        house.publish("heating", degrees, 1, true).await;
        sleep(Duration::from_secs(5)).await;
    }
    house.broker.publish("heating", "18", 1, true);
    sleep(Duration::from_secs(1)).await;
    house.reconnect().await;
    assert_eq!(house.broker.retained(), ["heating 18"]);
    assert_eq!(house.retained().await, ["heating 18"]);
}

#[tokio::test(start_paused = true)]
async fn local_subscribers_get_only_the_values_that_have_changed() {
    for settings in [
        mapping("5", "direction = 'in', qos = 1"),
        mapping("3.1.1", "direction = 'both', qos = 1"),
        format!("clean_session = true\n{}", mapping("3.1.1", "direction = 'in'")),
    ] {
        let house = House::start(Quirks::default(), &settings).await;
        let mut here = house.node.subscribe("#").await.unwrap();
        house.broker.publish("same", "1", 0, true);
        house.broker.publish("changed", "1", 0, true);
        assert_eq!(received(&mut here).await.len(), 2);
        house.broker.set_down(true);
        house.broker.publish("changed", "2", 0, true);
        house.reconnect().await;
        assert_eq!(received(&mut here).await, ["changed 2"], "{settings}");
        house.broker.publish("same", "1", 0, true);
        assert_eq!(received(&mut here).await, ["same 1"], "a new message: {settings}");
    }
}

#[tokio::test(start_paused = true)]
async fn lookup_does_not_double_a_message() {
    let quirks = Quirks { sends_copy_per_subscription: true, reveals: Reveals::Never, ..Quirks::default() };
    let house = House::start(quirks, &mapping("5", "direction = 'both', qos = 1")).await;
    house.publish("lamp", "on", 1, true).await;
    house.within(1, "the lookup", || house.broker.0.lock().subscriptions.contains_key("lamp")).await;
    let mut here = house.node.subscribe("lamp").await.unwrap();
    house.broker.publish("lamp", "TOGGLE", 1, false);
    assert_eq!(received(&mut here).await.iter().filter(|it| *it == "lamp TOGGLE").count(), 1);
}

#[tokio::test(start_paused = true)]
async fn connections_that_a_message_closes_are_not_held_against_lookups() {
    let quirks = Quirks { reaction: Reaction::CodeAndClose(0x87), ..Quirks::default() };
    let house = House::start(quirks, &mapping("5", "qos = 1")).await;
    let readings = house.retain_readings(1).await;
    house.broker.set_down(true);
    for _ in 0..6 {
        house.publish("t", "poison", 1, false).await;
    }
    house.broker.0.lock().retained.remove("meter/150");
    house.broker.set_down(false);
    house.drained_within(120).await;
    sleep(Duration::from_secs(60)).await;
    assert!(!house.warning().contains("does not tolerate"), "{}", house.warning());
    assert_eq!(house.broker.retained(), readings);
}

#[tokio::test(start_paused = true)]
async fn rollback_is_undone_whenever_the_bridge_has_restarted() {
    for reveals in [Reveals::Always, Reveals::WithoutWildcards] {
        for keys in ["qos = 1", "direction = 'both', qos = 1"] {
            for restart in ["never", "before", "after"] {
                let case = format!("{reveals:?} {keys} {restart}");
                let quirks = Quirks { reveals, ..Quirks::default() };
                let mut house = House::start(quirks, &mapping("3.1.1", keys)).await;
                for topic in ["changed", "cleared", "reused"] {
                    house.publish(topic, "old", 1, true).await;
                }
                sleep(Duration::from_secs(5)).await;
                let saved = house.broker.0.lock().retained.clone();
                if restart == "before" {
                    house.restart().await;
                }
                for (topic, payload) in [
                    ("changed", "new"),
                    ("cleared", "new"),
                    ("cleared", ""),
                    ("reused", ""),
                    ("reused", "old"),
                ] {
                    house.publish(topic, payload, 1, true).await;
                }
                sleep(Duration::from_secs(5)).await;
                if restart == "after" {
                    house.restart().await;
                    sleep(Duration::from_secs(10)).await;
                }
                let before = house.broker.accepted().len();
                house.broker.0.lock().retained = saved;
                house.reconnect().await;
                house.reconnect().await;
                let current = ["changed new", "reused old"];
                assert_eq!(house.broker.retained(), current, "{case}");
                assert_eq!(house.retained().await, current, "{case}");
                assert_eq!((house.broker.accepted().len() - before, house.info().received), (2, 0), "{case}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn value_that_a_client_sets_on_a_cleared_topic_stays() {
    for (keys, payload, is_during_outage) in [
        ("qos = 1", "other", true),
        ("direction = 'both', qos = 1", "other", true),
        ("direction = 'both', qos = 1", "on", false),
    ] {
        let mut house = House::start(Quirks::default(), &mapping("3.1.1", keys)).await;
        house.publish("alarm", "on", 1, true).await;
        house.publish("alarm", "", 1, true).await;
        sleep(Duration::from_secs(5)).await;
        house.broker.set_down(is_during_outage);
        house.broker.publish("alarm", payload, 1, true);
        sleep(Duration::from_secs(1)).await;
        house.broker.set_down(false);
        house.restart().await;
        house.reconnect().await;
        assert_eq!(house.broker.retained(), [format!("alarm {payload}")], "{keys}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_new_messages_count_as_received() {
    for protocol in ["3.1.1", "5"] {
        let house = House::start(Quirks::default(), &mapping(protocol, "direction = 'both', qos = 1")).await;
        house.publish("here", "1", 1, true).await;
        house.broker.publish("there", "1", 1, true);
        sleep(Duration::from_secs(5)).await;
        house.reconnect().await;
        assert_eq!(house.info().received, 1, "{protocol}");
        house.broker.set_down(true);
        house.broker.publish("there", "2", 1, true);
        house.reconnect().await;
        assert_eq!(house.info().received, 2, "{protocol}");
    }
}
