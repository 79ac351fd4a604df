//! Brokers that keep refusing a topic, a payload or a size.

use super::*;

impl House {
    /// Publishes on each of `refused` and on `hall` every five seconds. Returns the number of the hall's readings that had
    /// not arrived a second later.
    async fn report(&self, rounds: usize, refused: &[&str], qos: u8, retain: bool) -> usize {
        let mut late = 0;
        for round in 0..rounds {
            let reading = format!("{rounds}.{round}");
            for topic in refused.iter().chain(&["hall"]) {
                self.publish(topic, &reading, qos, retain).await;
            }
            sleep(Duration::from_secs(1)).await;
            late += usize::from(!self.broker.0.lock().accepted.contains(&format!("hall {reading}")));
            sleep(Duration::from_secs(4)).await;
        }
        late
    }
}

/// Checks that two refused topics are reported, stop delaying a third, and cross again once the broker allows them.
async fn check_refused_topics(protocol: &str, reaction: Reaction, qos: u8, retain: bool) {
    let case = format!("{reaction:?} {qos} {retain}");
    let house = House::start(Quirks { reaction, ..Quirks::default() }, &mapping(protocol, "qos = 2")).await;
    let refused = ["living room", "back door"];
    house.report(60, &refused, qos, retain).await;
    let connections = house.broker.0.lock().connections;
    let late = house.report(40, &refused, qos, retain).await;
    let reconnections = house.broker.0.lock().connections - connections;
    assert!(reconnections <= 2 && late <= 3 * reconnections, "{case}: {reconnections} {late}");
    house.drained_within(10).await;
    let warning = house.info().warning.unwrap();
    assert!(refused.iter().all(|topic| warning.contains(&format!("`{topic}` ("))), "{case}: {warning}");
    if qos > 0 {
        assert_eq!(BTreeSet::from_iter(house.broker.accepted()).len(), 100, "{case}");
        assert_eq!(house.info().dropped, 200, "{case}");
        assert!(warning.contains("`living room` (100 dropped)"), "{case}: {warning}");
    }

    house.broker.0.lock().allows_spaces = true;
    sleep(Duration::from_secs(600)).await;
    house.report(1, &refused, qos, retain).await;
    assert!(house.broker.accepted().contains(&"living room 1.0".into()), "{case}");
    assert_eq!(house.warning(), "", "{case}");
}

#[tokio::test(start_paused = true)]
async fn topics_that_close_the_connection_are_remembered() {
    check_refused_topics("3.1.1", Reaction::Close, 1, true).await;
    check_refused_topics("3.1.1", Reaction::Close, 2, false).await;
}

#[tokio::test(start_paused = true)]
async fn topics_that_close_the_connection_at_qos_0_are_remembered() {
    check_refused_topics("3.1.1", Reaction::Close, 0, false).await;
    check_refused_topics("3.1.1", Reaction::Close, 0, true).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_retained_message_is_not_counted_again_when_its_value_is_refused() {
    let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 1")).await;
    house.report(30, &["living room"], 1, true).await;
    house.drained_within(60).await;
    sleep(Duration::from_mins(11)).await;
    let connections = house.broker.0.lock().connections;
    house.reconnect().await;
    house.drained_within(60).await;
    assert!(house.broker.0.lock().connections > connections + 1, "the value was not tried");
    assert_eq!(house.info().dropped, 30);
    assert!(house.warning().contains("`living room` (30 dropped)"), "{}", house.warning());
}

#[tokio::test(start_paused = true)]
async fn topics_that_are_ignored_or_rejected_are_remembered() {
    check_refused_topics("3.1.1", Reaction::Ignore, 1, false).await;
    check_refused_topics("5", Reaction::Code(0x87), 1, false).await;
}

#[tokio::test(start_paused = true)]
async fn refused_sizes_and_two_refused_payloads_cost_no_other_message_of_the_topic() {
    let large = "x".repeat(5_000);
    for (refused, count) in [(large.as_str(), 10), ("poison", 2)] {
        let quirks = Quirks { payload_bytes_max: Some(4_000), ..Quirks::default() };
        let house = House::start(quirks, &mapping("3.1.1", "qos = 1")).await;
        for _ in 0..count {
            house.publish("camera", refused, 1, false).await;
        }
        house.report(24, &[], 1, false).await;
        house.publish("camera", "small", 1, false).await;
        house.drained_within(1).await;
        assert_eq!(
            (house.broker.accepted().pop().unwrap(), house.info().dropped),
            ("camera small".into(), count)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn broker_that_closes_on_everything_is_not_held_against_a_suspected_topic() {
    let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 1")).await;
    house.publish("t", "poison", 1, false).await;
    house.report(12, &[], 1, false).await;
    house.broker.0.lock().quirks.messages_per_second = Some(0);
    let readings = house.queue(20, 1).await;
    sleep(Duration::from_secs(900)).await;
    house.broker.0.lock().quirks = Quirks::default();
    house.drained_within(180).await;
    let accepted = house.broker.accepted();
    assert!(readings.iter().all(|reading| accepted.contains(reading)));
    assert_eq!(house.info().dropped, 1);
}

#[tokio::test(start_paused = true)]
async fn other_topics_stay_prompt_however_many_are_refused() {
    for (topics, qos, retain) in [(6, 1, true), (6, 0, false), (1_000, 2, false)] {
        let case = format!("{topics} {qos} {retain}");
        let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 2")).await;
        let mut readings = Vec::new();
        for second in 0..120 {
            if second % 5 == 0 {
                house.publish(&format!("living room/{}", second / 5 % topics), "w", qos.max(1), retain).await;
            }
            // Some of the accepted topics are new too.
            let topic = if second % 7 == 0 { format!("door/{second}") } else { "hall".into() };
            house.publish(&topic, &second.to_string(), qos, false).await;
            readings.push(format!("{topic} {second}"));
            sleep(Duration::from_secs(1)).await;
            if second >= 40 {
                let due = &readings[second - 5];
                assert!(house.broker.0.lock().accepted.contains(due), "{case}: {due} {:?}", house.info());
            }
        }
        assert!(house.info().dropped >= 5, "{case}: {:?}", house.info());
        // Messages with QoS 0 are lost if they directly follow the first refused ones.
        if qos == 0 {
            continue;
        }
        sleep(Duration::from_secs(5)).await;
        let hall = |all: Vec<String>| Vec::from_iter(all.into_iter().filter(|it| it.starts_with("hall")));
        assert_eq!(hall(house.broker.accepted()), hall(readings), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn outages_among_refused_topics_cost_no_other_message() {
    let house = House::start(Quirks::default(), &mapping("3.1.1", "qos = 1")).await;
    let mut readings = Vec::new();
    for second in 0..200 {
        // The broker is unreachable, or closes the connection on every message.
        house.broker.set_down(second < 150 && second % 70 > 60);
        house.broker.0.lock().quirks.messages_per_second = (second < 150 && second % 50 > 35).then_some(0);
        if second % 5 == 0 {
            house.publish(&format!("living room/{}", second / 5 % 6), "w", 1, false).await;
        }
        let topic = format!("hall/{}", second % 3);
        house.publish(&topic, &second.to_string(), 1, false).await;
        readings.push(format!("{topic} {second}"));
        sleep(Duration::from_secs(1)).await;
    }
    let readings = BTreeSet::from_iter(readings);
    house.within(120, "the readings", || BTreeSet::from_iter(house.broker.accepted()) == readings).await;
}
