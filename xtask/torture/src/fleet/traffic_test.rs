use super::*;

const VALVE: Sender = Sender::Controller(Receiver::Valve);
const METER: Sender = Sender::Meter(3);

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Records the messages 1 to 5 of site 0, each sent at the second of its number, and one delivery per second from 10 s on.
fn traffic(sender: Sender, receiver: Receiver, numbers: &[u64]) -> Traffic {
    let tag = |number| Tag { site: 0, sender, number };
    let delivery = |(at, number): (u64, &u64)| Delivery {
        site: 0,
        receiver,
        client: 0,
        tag: tag(*number),
        at: secs(at),
        gateway: None,
    };
    Traffic {
        acknowledged: (1..=5).map(|number| (tag(number), secs(number))).collect(),
        deliveries: (10..).zip(numbers).map(delivery).collect(),
        ..Traffic::default()
    }
}

fn commands(numbers: &[u64]) -> Traffic {
    traffic(VALVE, Receiver::Valve, numbers)
}

fn ended(mut traffic: Traffic, at: u64, lost_commands: usize) -> Traffic {
    traffic.ends.push(BoardEnd {
        site: 0,
        board: 3,
        since: secs(at),
        at: secs(at),
        lost_commands,
        loses_readings_from: secs(at),
    });
    traffic
}

fn verdict(traffic: &Traffic) -> Result<usize, &'static str> {
    traffic.check_deliveries().and_then(|()| traffic.check_complete()).map_err(|violation| violation.kind)
}

#[test]
fn messages_may_be_repeated_with_those_that_followed_them() {
    assert_eq!(verdict(&commands(&[1, 2, 3, 4, 5])), Ok(0));
    assert_eq!(verdict(&commands(&[1, 2, 3, 2, 3, 3, 4, 5])), Ok(0));
    assert_eq!(verdict(&commands(&[1, 2, 3, 1, 4, 5])), Err("order"));
    assert_eq!(verdict(&ended(commands(&[1, 2, 3, 1, 4, 5]), 13, 2)), Err("order"));
    assert_eq!(verdict(&ended(commands(&[1, 2, 3, 1, 4, 5]), 13, usize::MAX)), Ok(0));
}

#[test]
fn only_a_board_that_is_cut_off_from_the_previous_one_may_repeat_a_message_alone() {
    for (board, is_cut_off, expected) in [(2, true, Ok(0)), (2, false, Err("order")), (1, true, Err("order"))]
    {
        let mut traffic = commands(&[1, 2, 3, 1, 4, 5]);
        let (before, after) = traffic.deliveries.split_at_mut(3);
        before.iter_mut().for_each(|it| it.gateway = Some(Gateway { board: 1, ..Gateway::default() }));
        after
            .iter_mut()
            .for_each(|it| it.gateway = Some(Gateway { board, is_cut_off, ..Gateway::default() }));
        assert_eq!(verdict(&traffic), expected);
    }
}

#[test]
fn a_replica_may_repeat_a_message_alone_only_if_it_has_restarted_and_the_other_board_is_gone() {
    let mut traffic = commands(&[1, 2, 3, 1, 4, 5]);
    let before = Duration::ZERO;
    let after = traffic.deliveries[3].at;
    for (starts, is_only_board, expected) in [
        ((before, after), true, Ok(0)),
        ((before, after), false, Err("order")),
        ((before, before), true, Err("order")),
        ((after, after), true, Err("order")),
    ] {
        let gateway = Gateway { board: 2, is_cut_off: false, is_only_board, starts };
        traffic.deliveries[3..].iter_mut().for_each(|it| it.gateway = Some(gateway));
        assert_eq!(verdict(&traffic), expected);
    }
}

#[test]
fn an_old_message_after_a_newer_one_is_never_excused() {
    assert_eq!(verdict(&ended(commands(&[3, 4, 1, 2, 5]), 6, usize::MAX)), Err("order"));
    assert_eq!(verdict(&traffic(METER, Receiver::Panel, &[4, 5, 1])), Err("order"));
    assert_eq!(verdict(&traffic(METER, Receiver::History, &[1, 3, 2, 4, 5])), Err("order"));
}

#[test]
fn a_lost_command_needs_a_report_that_covers_it() {
    assert_eq!(verdict(&commands(&[3, 4, 5])), Err("commands"));
    assert_eq!(verdict(&ended(commands(&[3, 4, 5]), 6, 0)), Err("commands"));
    assert_eq!(verdict(&ended(commands(&[3, 4, 5]), 6, 1)), Err("commands"));
    assert_eq!(verdict(&ended(commands(&[3, 4, 5]), 6, 2)), Ok(2));
    assert_eq!(verdict(&ended(commands(&[3, 4, 5]), 1, usize::MAX)), Err("commands"), "sent after the end");
    assert_eq!(
        verdict(&ended(commands(&[3, 4, 5]), 11, usize::MAX)),
        Err("commands"),
        "skipped before the end"
    );
}

#[test]
fn a_lost_reading_needs_a_report_about_its_own_board() {
    assert_eq!(verdict(&traffic(METER, Receiver::Panel, &[1, 2, 3, 4, 5])), Err("readings"));
    assert_eq!(verdict(&ended(traffic(METER, Receiver::History, &[1, 2, 3]), 4, 0)), Ok(2));
    assert_eq!(verdict(&ended(traffic(METER, Receiver::History, &[1, 2]), 4, 0)), Err("readings"));
    assert_eq!(verdict(&ended(traffic(Sender::Meter(4), Receiver::History, &[1]), 0, 0)), Err("readings"));
}

#[test]
fn a_message_for_another_site_or_device_is_misfiled() {
    assert_eq!(verdict(&traffic(VALVE, Receiver::Lamp, &[1, 2, 3, 4, 5])), Err("misfiled"));
    let mut readings = traffic(METER, Receiver::History, &[1, 2, 3, 4, 5]);
    readings.deliveries[2].site = 1;
    assert_eq!(verdict(&readings), Err("misfiled"));
}

#[test]
fn a_refused_clone_delivers_nothing_and_an_admitted_one_takes_commands_only_for_a_while() {
    let readings = Traffic { refused_boards: vec![3], ..traffic(METER, Receiver::History, &[1, 2, 3, 4, 5]) };
    assert_eq!(verdict(&readings), Err("misfiled"));
    for (numbers, expected) in [(&[1, 4, 5][..], Ok(2)), (&[1, 5], Err("commands"))] {
        let mut traffic = ended(commands(numbers), 3, usize::MAX);
        traffic.ends[0].since = secs(2);
        assert_eq!(verdict(&traffic), expected);
    }
}

#[test]
fn only_commands_that_have_waited_across_an_end_count_as_carried_over() {
    assert_eq!(ended(commands(&[1, 2, 3, 4, 5]), 3, 0).carried_over(), 3);
    assert_eq!(ended(commands(&[1, 2, 3, 4, 5]), 20, 0).carried_over(), 0);
}

#[test]
fn a_tag_survives_its_encoding() {
    for sender in [METER, VALVE, Sender::Controller(Receiver::Lamp)] {
        let tag = Tag { site: 2, sender, number: 17 };
        assert_eq!(Tag::parse(tag.to_string().as_bytes()), Some(tag));
    }
}
