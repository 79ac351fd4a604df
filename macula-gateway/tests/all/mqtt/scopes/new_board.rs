//! A new board delivers the commands for the devices of the board that it replaces.

use macula::NodeId;
use macula::gateway::HandoverStep;
use macula::mesh::{BoardDecision, Invite};
use macula::pubsub::SubscribeOptions;
use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;

use super::super::deferred_writes::copy_directory;
use super::values::ticket;
use super::*;

fn board(world: &World, lan: &MemoryUdp, name: &str) -> NodeBuilder {
    world
        .scoped(lan, name)
        .set("scope.name", "van")
        .set("scope.import", "lamp/#,valve/#")
        .set("admin.remote", "change")
}

/// Runs a board with two devices, and sends each a command after it has stopped.
async fn failed_board(world: &World, server: &TestGateway, lan: &MemoryUdp) -> NodeId {
    let old = settled(board(world, lan, "old").ticket(&ticket(server, lan).await)).await;
    for id in ["lamp", "valve"] {
        drop(subscriber(&old, persistent(id), &format!("{id}/set")).await);
    }
    sleep(10 * SECOND).await;
    let id = old.node().node_id();
    stop(old, lan).await;
    publish(server, 0, &["sites/van/lamp/set 0", "sites/van/valve/set 0"]).await;
    id
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_a_sleeping_device_and_keep_their_order() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = failed_board(&world, &server, &lan).await;
    let new = start(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
    let mut lamp = subscriber(&new, persistent("lamp"), "lamp/set").await;
    sleep(2 * SECOND).await;
    publish(&server, 0, &["sites/van/lamp/set 1"]).await;
    let operator = server.node().operator();
    operator
        .assign_durable(server.node().realm(), old, GATEWAY_SUBSCRIPTION, new.node().node_id())
        .await
        .unwrap();
    assert_eq!(received(&mut lamp).await, ["lamp/set 0", "lamp/set 1"]);
    operator.replace_site(old, new.node().node_id()).await.unwrap();
    assert_eq!(received(&mut lamp).await, NOTHING);

    stop(new, &lan).await;
    let new = settled(board(&world, &lan, "new")).await;
    publish(&server, 0, &["sites/van/valve/set 1"]).await;
    sleep(MINUTE).await;
    let mut valve = persistent("valve").to(&new).await;
    // The device's own message arrives while the collected ones are read from the disk.
    valve.send(0x82, &[vec![0, 1], block(5, &[]), text("valve/set"), vec![1]].concat()).await;
    valve.send(0x30, &[text("valve/set"), block(5, &[]), b"2".to_vec()].concat()).await;
    assert_eq!(valve.next().await[0], 0x90);
    publish(&server, 0, &["sites/van/valve/set 3"]).await;
    assert_eq!(received(&mut valve).await, [0, 1, 2, 3].map(|number| format!("valve/set {number}")));
}

#[tokio::test(start_paused = true)]
async fn commands_beyond_the_limit_are_counted_unless_their_device_is_back() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = failed_board(&world, &server, &lan).await;
    let new = board(&world, &lan, "new").set("durable.backlog_bytes_max", "64KiB");
    let new = start(new.ticket(&ticket(&server, &lan).await)).await;
    let mut lamp = subscriber(&new, persistent("lamp"), "lamp/set").await;
    sleep(2 * SECOND).await;
    let operator = server.node().operator();
    operator
        .assign_durable(server.node().realm(), old, GATEWAY_SUBSCRIPTION, new.node().node_id())
        .await
        .unwrap();
    assert_eq!(received(&mut lamp).await, ["lamp/set 0"]);

    let command = format!("sites/van/valve/set {}", "x".repeat(1_000));
    publish(&server, 0, &[command.as_str(); 30]).await;
    publish(&server, 0, &["sites/van/lamp/set 1"]).await;
    assert_eq!(received(&mut lamp).await, ["lamp/set 1"]);
    let delivered = received(&mut subscriber(&new, persistent("valve"), "valve/set").await).await.len();
    let lost: u64 = new.node().operator().losses().iter().map(|loss| loss.messages).sum();
    assert!(lost > 0);
    assert_eq!(delivered as u64 + lost, 31);
}

/// Runs a board on which two commands wait for a valve. A panel with the same filter has taken them.
async fn working_board(world: &World, server: &TestGateway, lan: &MemoryUdp) -> TestGateway {
    let old = board(world, lan, "old").set("gateway.queue_messages_max", "20");
    let old = settled(old.ticket(&ticket(server, lan).await)).await;
    drop(subscriber(&old, persistent("valve"), "valve/set").await);
    let mut panel = subscriber(&old, persistent("panel"), "valve/set").await;
    sleep(10 * SECOND).await;
    send_commands(server, 0..2).await;
    assert_eq!(received(&mut panel).await, commands(0..2));
    old
}

async fn new_board(world: &World, server: &TestGateway, lan: &MemoryUdp) -> TestGateway {
    let new = board(world, lan, "new").listen("192.168.1.3:4000").set("gateway.queue_messages_max", "20");
    start(new.ticket(&ticket(server, lan).await)).await
}

async fn mark(server: &TestGateway, old: NodeId) {
    server.node().operator().mesh().decide(old, "van", BoardDecision::Replace).await.unwrap();
}

async fn replace(server: &TestGateway, old: NodeId, new: &TestGateway) {
    sleep(30 * SECOND).await;
    server.node().operator().replace_site(old, new.node().node_id()).await.unwrap();
}

fn commands(numbers: std::ops::Range<u32>) -> Vec<String> {
    numbers.map(|number| format!("valve/set {number}")).collect()
}

async fn send_commands(server: &TestGateway, numbers: std::ops::Range<u32>) {
    for command in commands(numbers) {
        publish(server, 0, &[&format!("sites/van/{command}")]).await;
    }
}

fn lost(gateway: &TestGateway) -> u64 {
    gateway.node().operator().losses().iter().map(|loss| loss.messages).sum()
}

#[tokio::test(start_paused = true)]
async fn only_the_backlog_of_an_unmarked_board_is_reported_as_stranded() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = settled(board(&world, &lan, "van").ticket(&ticket(&server, &lan).await)).await;
    drop(subscriber(&old, persistent("valve"), "valve/set").await);
    sleep(10 * SECOND).await;
    let id = old.node().node_id();
    stop(old, &lan).await;
    send_commands(&server, 0..2).await;
    let new = board(&world, &lan, "new").name("van").ticket(&ticket(&server, &lan).await);
    let _new = settled(new).await;
    let is_stranded = async || {
        let checks = server.node().operator().health_report().await.checks;
        checks.iter().any(|check| check.message.contains("is stranded"))
    };
    assert!(is_stranded().await);
    mark(&server, id).await;
    assert!(!is_stranded().await);
}

#[tokio::test(start_paused = true)]
async fn a_marked_board_does_not_seem_to_replace_its_absent_successor() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = settled(board(&world, &lan, "old").name("van").ticket(&ticket(&server, &lan).await)).await;
    let new_lan = world.lan(2);
    let new =
        settled(board(&world, &new_lan, "new").name("van").ticket(&ticket(&server, &new_lan).await)).await;
    drop(subscriber(&new, persistent("valve"), "valve/set").await);
    sleep(10 * SECOND).await;
    mark(&server, old.node().node_id()).await;
    stop(new, &new_lan).await;
    send_commands(&server, 0..2).await;
    sleep(MINUTE).await;
    assert!(!warnings(&server).await.concat().contains("is stranded"));
}

#[tokio::test(start_paused = true)]
async fn a_marked_board_hands_over_its_sessions_when_it_stops() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = working_board(&world, &server, &lan).await;
    let id = old.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    // These exceed the queue in memory, and the last ones arrive during the stop.
    send_commands(&server, 2..150).await;
    let node = old.node().clone();
    tokio::join!(stop(old, &lan), send_commands(&server, 150..160));
    assert_eq!(node.operator().undelivered(), []);

    let new = new_board(&world, &server, &lan).await;
    let mut panel = subscriber(&new, persistent("panel"), "valve/set").await;
    sleep(10 * SECOND).await;
    send_commands(&server, 160..162).await;
    replace(&server, id, &new).await;
    assert_eq!(received(&mut panel).await, commands(2..162));
    stop(new, &lan).await;
    let new = settled(board(&world, &lan, "new")).await;
    send_commands(&server, 162..163).await;
    assert_eq!(received(&mut persistent("valve").to(&new).await).await, commands(0..163));
    assert_eq!((lost(&server), lost(&new), warnings(&server).await), (0, 0, vec![]));
    assert_eq!(std::fs::read_dir(world.directory.path().join("server/handovers")).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_marked_board_that_fails_repeats_nothing_that_a_device_has_taken() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = working_board(&world, &server, &lan).await;
    let id = old.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    assert_eq!(received(&mut persistent("valve").to(&old).await).await, commands(0..2));
    send_commands(&server, 2..4).await;
    sleep(10 * SECOND).await;
    set_uplink(&lan, false).await;

    let new = new_board(&world, &server, &world.lan(2)).await;
    replace(&server, id, &new).await;
    assert_eq!(received(&mut persistent("valve").to(&new).await).await, commands(2..4));
    assert!(warnings(&server).await.concat().contains("may lack their last commands"));
}

#[tokio::test(start_paused = true)]
async fn a_board_that_keeps_running_hands_over_its_sessions_at_its_retirement() {
    let (world, server) = World::start().await;
    let old = working_board(&world, &server, &world.lan(1)).await;
    let new = new_board(&world, &server, &world.lan(2)).await;
    tokio::join!(replace(&server, old.node().node_id(), &new), async {
        for number in 2..12 {
            sleep(if number == 2 { 29 * SECOND } else { SECOND / 4 }).await;
            send_commands(&server, number..number + 1).await;
        }
    });
    sleep(MINUTE).await;
    assert_eq!(received(&mut persistent("valve").to(&new).await).await, commands(0..12));
    assert_eq!(lost(&server), 0);
}

#[tokio::test(start_paused = true)]
async fn an_old_board_that_returns_takes_no_command_from_an_absent_new_one() {
    let (world, server) = World::start().await;
    let old_lan = world.lan(1);
    let old = failed_board(&world, &server, &old_lan).await;
    mark(&server, old).await;
    let new_lan = world.lan(2);
    let new = new_board(&world, &server, &new_lan).await;
    sleep(10 * SECOND).await;
    set_uplink(&new_lan, false).await;
    let operator = server.node().operator();
    let new_id = new.node().node_id();
    operator.assign_durable(server.node().realm(), old, GATEWAY_SUBSCRIPTION, new_id).await.unwrap();

    let returned = settled(board(&world, &old_lan, "old")).await;
    send_commands(&server, 1..2).await;
    sleep(10 * SECOND).await;
    stop(returned, &old_lan).await;
    send_commands(&server, 2..3).await;
    let mut valve = subscriber(&new, persistent("valve"), "valve/set").await;
    set_uplink(&new_lan, true).await;
    assert_eq!(received(&mut valve).await, commands(0..3));
}

#[tokio::test(start_paused = true)]
async fn a_session_that_moves_by_itself_does_not_end_the_wait_for_the_handover() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = working_board(&world, &server, &lan).await;
    let id = old.node().node_id();
    mark(&server, id).await;
    let new = new_board(&world, &server, &lan).await;
    sleep(30 * SECOND).await;
    stop(old, &lan).await;
    sleep(30 * SECOND).await;
    send_commands(&server, 2..3).await;
    let mut valve = persistent("valve").to(&new).await;
    assert_eq!(received(&mut valve).await, commands(0..2));
    replace(&server, id, &new).await;
    assert_eq!(received(&mut valve).await, commands(2..3));
}

#[tokio::test(start_paused = true)]
async fn commands_on_a_board_that_has_stopped_before_it_was_marked_are_counted() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = working_board(&world, &server, &lan).await;
    let id = old.node().node_id();
    stop(old, &lan).await;
    mark(&server, id).await;
    replace(&server, id, &new_board(&world, &server, &lan).await).await;
    let losses = server.node().operator().losses();
    assert_eq!(Vec::from_iter(losses.iter().map(|it| (&*it.name, it.messages))), [("sessions of van", 2)]);
}

#[tokio::test(start_paused = true)]
async fn the_commands_of_an_old_board_that_returns_late_precede_those_that_still_wait() {
    for valve_is_back in [false, true] {
        let (world, server) = World::start().await;
        let old_lan = world.lan(1);
        let old = working_board(&world, &server, &old_lan).await;
        let id = old.node().node_id();
        set_uplink(&old_lan, false).await;
        stop(old, &old_lan).await;
        mark(&server, id).await;
        let new = new_board(&world, &server, &world.lan(2)).await;
        drop(subscriber(&new, persistent("valve"), "valve/set").await);
        sleep(MINUTE).await;
        let assigning = server.node().operator();
        assigning
            .assign_durable(server.node().realm(), id, GATEWAY_SUBSCRIPTION, new.node().node_id())
            .await
            .unwrap();
        send_commands(&server, 2..4).await;
        sleep(10 * SECOND).await;
        if valve_is_back {
            assert_eq!(received(&mut persistent("valve").to(&new).await).await, commands(2..4));
        }

        set_uplink(&old_lan, true).await;
        stop(settled(board(&world, &old_lan, "old")).await, &old_lan).await;
        replace(&server, id, &new).await;
        let expected = commands(if valve_is_back { 0..2 } else { 0..4 });
        assert_eq!(received(&mut persistent("valve").to(&new).await).await, expected);
        assert_eq!(lost(&server), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_report_of_a_failed_board_names_its_waiting_commands() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = working_board(&world, &server, &lan).await;
    server.node().operator().sites().await.unwrap();
    set_uplink(&lan, false).await;
    replace(&server, old.node().node_id(), &new_board(&world, &server, &world.lan(2)).await).await;
    assert!(warnings(&server).await.concat().contains("waited in them are lost (it last reported 2)"));
}

#[tokio::test(start_paused = true)]
async fn unexported_messages_pass_through_the_server_only_on_request() {
    for includes_private in [false, true] {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let old = working_board(&world, &server, &lan).await;
        let id = old.node().node_id();
        drop(subscriber(&old, persistent("door"), "door/set").await);
        publish(&old, 0, &["door/set secret"]).await;
        mark(&server, id).await;
        let gateway = server.node().operator().gateway().unwrap();
        let state =
            gateway.hand_over_board(id, HandoverStep::Collect { includes_private }).await.unwrap().unwrap();
        let withheld = u64::from(!includes_private);
        assert_eq!((state.stored_messages, state.private_messages), (3 - withheld, withheld));
        stop(old, &lan).await;

        let new = new_board(&world, &server, &lan).await;
        replace(&server, id, &new).await;
        let got = received(&mut persistent("door").to(&new).await).await;
        assert_eq!((got.len() as u64, lost(&server)), (1 - withheld, withheld));
    }
}

#[tokio::test(start_paused = true)]
async fn new_sessions_get_the_readings_of_their_own_board_in_order() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = failed_board(&world, &server, &lan).await;
    let new = settled(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
    let operator = server.node().operator();
    let mut panels = Vec::new();
    for number in 0..24 {
        publish(&new, 0, &[&format!("meter/power {number:02}")]).await;
        sleep(SECOND).await;
        if number % 4 == 2 {
            panels.push(subscriber(&new, persistent(&format!("panel{number}")), "meter/+").await);
        } else if number == 7 {
            let realm = server.node().realm();
            operator.assign_durable(realm, old, GATEWAY_SUBSCRIPTION, new.node().node_id()).await.unwrap();
        } else if number == 16 {
            operator.replace_site(old, new.node().node_id()).await.unwrap();
        }
    }
    for panel in &mut panels {
        let readings = received(panel).await;
        assert!(
            readings.is_sorted_by(|a, b| a < b) && readings.contains(&"meter/power 23".into()),
            "{readings:?}"
        );
    }
}

/// Runs a marked board until it has handed over the session of a logger.
async fn stopped_board(world: &World, server: &TestGateway, lan: &MemoryUdp) -> NodeId {
    let old = settled(board(world, lan, "old").ticket(&ticket(server, lan).await)).await;
    drop(subscriber(&old, persistent("logger"), "meter/+").await);
    let id = old.node().node_id();
    mark(server, id).await;
    sleep(10 * SECOND).await;
    stop(old, lan).await;
    id
}

#[tokio::test(start_paused = true)]
async fn many_sessions_reach_the_new_board_in_a_few_round_trips() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = settled(board(&world, &lan, "old").ticket(&ticket(&server, &lan).await)).await;
    let clients = Vec::from_iter((0..40).map(|number| format!("valve{number}")));
    for client in &clients {
        drop(subscriber(&old, persistent(client), "valve/set").await);
    }
    let id = old.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    send_commands(&server, 0..2).await;
    sleep(SECOND).await;
    stop(old, &lan).await;

    let faults = LineFaults::default();
    let injected =
        Injected { network: Some(lan.clone()), line_faults: Some(faults.clone()), ..Injected::default() };
    let new = board(&world, &lan, "new").injected(injected).ticket(&ticket(&server, &lan).await);
    let new = settled(new).await;
    faults.slow(SERVER.parse().unwrap(), SECOND / 4);
    let deliver = HandoverStep::Deliver { successor: new.node().node_id() };
    let begun = tokio::time::Instant::now();
    server.node().operator().gateway().unwrap().hand_over_board(id, deliver).await.unwrap();
    assert!(begun.elapsed() < 5 * SECOND, "{:?}", begun.elapsed());
    for client in [&clients[0], &clients[39]] {
        assert_eq!(received(&mut persistent(client).to(&new).await).await, commands(0..2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handed_over_session_gets_the_first_readings_of_the_new_board() {
    for handover_at in [1, 4, 30] {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let id = stopped_board(&world, &server, &lan).await;

        let new = new_board(&world, &server, &lan).await;
        let readings = Vec::from_iter((0..80).map(|number| format!("meter/power {number}")));
        let meter = async {
            for reading in &readings {
                publish(&new, 0, &[reading]).await;
                sleep(SECOND / 10).await;
            }
        };
        tokio::join!(meter, async {
            sleep(handover_at * SECOND / 10).await;
            let deliver = HandoverStep::Deliver { successor: new.node().node_id() };
            let gateway = server.node().operator().gateway().unwrap();
            while gateway.hand_over_board(id, deliver).await.is_err() {
                sleep(SECOND / 10).await;
            }
            sleep(SECOND).await;
            server.node().operator().replace_site(id, new.node().node_id()).await.unwrap();
        });
        sleep(MINUTE).await;
        assert_eq!(received(&mut persistent("logger").to(&new).await).await, readings, "{handover_at}");
        assert_eq!((lost(&new), warnings(&new).await), (0, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handover_gives_other_sessions_no_earlier_readings() {
    let (world, server) = World::start().await;
    let old_lan = world.lan(1);
    let old = settled(board(&world, &old_lan, "old").ticket(&ticket(&server, &old_lan).await)).await;
    drop(subscriber(&old, persistent("logger"), "meter/+").await);
    let id = old.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    set_uplink(&old_lan, false).await;

    let new = new_board(&world, &server, &world.lan(2)).await;
    sleep(SECOND).await;
    publish(&new, 0, &["meter/power 0"]).await;
    let mut panel = subscriber(&new, persistent("panel"), "meter/+").await;
    publish(&new, 0, &["meter/power 1"]).await;
    let deliver = HandoverStep::Deliver { successor: new.node().node_id() };
    server.node().operator().gateway().unwrap().hand_over_board(id, deliver).await.unwrap();
    assert_eq!(received(&mut panel).await, ["meter/power 1"]);
    assert_eq!(received(&mut persistent("logger").to(&new).await).await, ["meter/power 0", "meter/power 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_during_the_handover_loses_none_of_the_first_readings() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let id = stopped_board(&world, &server, &lan).await;

    let new = settled(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
    let readings = ["meter/power 0", "meter/power 1", "meter/power 2"];
    publish(&new, 0, &readings[..2]).await;
    let deliver = HandoverStep::Deliver { successor: new.node().node_id() };
    server.node().operator().gateway().unwrap().hand_over_board(id, deliver).await.unwrap();
    copy_directory(&world.directory.path().join("new"), &world.directory.path().join("cut"));
    stop(new, &lan).await;

    let new = start(board(&world, &lan, "cut")).await;
    publish(&new, 0, &readings[2..]).await;
    replace(&server, id, &new).await;
    assert_eq!(received(&mut persistent("logger").to(&new).await).await, readings);
}

#[tokio::test(start_paused = true)]
async fn a_command_is_not_repeated_by_the_retirement_after_a_power_cut() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = settled(board(&world, &lan, "old").ticket(&ticket(&server, &lan).await)).await;
    drop(subscriber(&old, persistent("valve"), "valve/set").await);
    sleep(10 * SECOND).await;
    send_commands(&server, 0..2).await;
    let id = old.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    stop(old, &lan).await;
    let new = settled(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
    let successor = new.node().node_id();
    let operator = server.node().operator();
    operator.gateway().unwrap().hand_over_board(id, HandoverStep::Deliver { successor }).await.unwrap();
    operator.assign_durable(server.node().realm(), id, GATEWAY_SUBSCRIPTION, successor).await.unwrap();
    let mut valve = persistent("valve").to(&new).await;
    assert_eq!(received(&mut valve).await, commands(0..2));
    // A command that is acknowledged at once is never written, and the last ones fall between two periodic writes of the progress.
    for number in 2..5 {
        tokio::join!(send_commands(&server, number..number + 1), async {
            let packet = valve.next().await;
            valve.send(0x40, &packet[13..15]).await;
        });
        sleep(20 * SECOND).await;
    }
    let files =
        ["gateway.redb", "gateway.redb.journal"].map(|it| world.directory.path().join("new").join(it));
    let stored = files.map(|file| (std::fs::read(&file).unwrap(), file));
    stop(new, &lan).await;
    for (content, file) in stored {
        std::fs::write(file, content).unwrap();
    }

    let new = settled(board(&world, &lan, "new")).await;
    let mut valve = persistent("valve").to(&new).await;
    send_commands(&server, 5..6).await;
    assert_eq!(received(&mut valve).await, commands(5..6));
    replace(&server, id, &new).await;
    assert_eq!(received(&mut valve).await, NOTHING);
}

#[tokio::test(start_paused = true)]
async fn commands_for_a_durable_subscriber_on_a_stopped_board_are_reported() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = board(&world, &lan, "old").set("fleet.report", "true");
    let old = settled(old.ticket(&ticket(&server, &lan).await)).await;
    let id = old.node().node_id();
    let options = SubscribeOptions::default().durable("app").unwrap();
    drop(old.node().subscribe_durable(old.node().realm(), "sites.van.valve.set", options).await.unwrap());
    sleep(10 * SECOND).await;
    send_commands(&server, 0..3).await;
    server.node().operator().sites().await.unwrap();
    mark(&server, id).await;
    stop(old, &lan).await;
    replace(&server, id, &new_board(&world, &server, &lan).await).await;
    assert!(warnings(&server).await.concat().contains("it last reported 3"));
}

#[tokio::test(start_paused = true)]
async fn devices_that_subscribe_at_the_same_time_get_the_collected_commands_in_order() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let old = failed_board(&world, &server, &lan).await;
    send_commands(&server, 1..300).await;
    let new = start(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
    drop(subscriber(&new, persistent("lamp"), "lamp/set").await);
    replace(&server, old, &new).await;
    sleep(MINUTE).await;
    let device = async |number: u32| {
        let id = format!("valve{number}");
        let mut valve = persistent(&id).to(&new).await;
        for _ in 0..6 * number {
            tokio::task::yield_now().await;
        }
        valve.send(0x82, &[vec![0, 1], block(5, &[]), text("valve/set"), vec![1]].concat()).await;
        assert_eq!(valve.next().await[0], 0x90);
        assert_eq!(received(&mut valve).await, commands(0..300), "{id}");
    };
    futures_util::future::join_all((0..4).map(device)).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_during_the_first_subscription_follows_the_waiting_ones() {
    for delay_ms in 0..12 {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let old = failed_board(&world, &server, &lan).await;
        mark(&server, old).await;
        let new = new_board(&world, &server, &lan).await;
        sleep(10 * SECOND).await;
        let realm = server.node().realm();
        let operator = server.node().operator();
        operator.assign_durable(realm, old, GATEWAY_SUBSCRIPTION, new.node().node_id()).await.unwrap();
        sleep(10 * SECOND).await;

        let (mut valve, ()) = tokio::join!(subscriber(&new, persistent("valve"), "valve/set"), async {
            sleep(SECOND * delay_ms / 1_000).await;
            send_commands(&server, 1..20).await;
        });
        assert_eq!(received(&mut valve).await, commands(0..20), "after {delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn the_outbox_of_a_board_that_has_never_joined_is_reported() {
    let (world, server) = World::start().await;
    let new = new_board(&world, &server, &world.lan(1)).await;
    replace(&server, NodeId::from_bytes([7; 32]), &new).await;
    assert!(warnings(&server).await.concat().contains("any messages in its outbox are lost"));
}

#[tokio::test(start_paused = true)]
async fn commands_keep_their_order_across_the_retirement_of_a_running_board() {
    for offset in 0..4 {
        let (world, server) = World::start().await;
        let old = working_board(&world, &server, &world.lan(1)).await;
        let id = old.node().node_id();
        mark(&server, id).await;
        let lan = world.lan(2);
        let new = settled(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
        drop(subscriber(&new, persistent("early"), "valve/set").await);
        sleep(10 * SECOND + SECOND * offset / 4).await;
        let replacing = async {
            sleep(2 * SECOND).await;
            server.node().operator().replace_site(id, new.node().node_id()).await.unwrap();
        };
        tokio::join!(replacing, async {
            for number in 2..150 {
                send_commands(&server, number..number + 1).await;
                sleep(SECOND / 10).await;
            }
        });
        sleep(MINUTE).await;
        assert_eq!(received(&mut persistent("early").to(&new).await).await, commands(2..150));
        let late = received(&mut subscriber(&new, persistent("late"), "valve/set").await).await;
        assert_eq!(late, commands(150 - late.len() as u32..150));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_new_board_repeats_no_commands() {
    for restarts_first in [false, true] {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let old = failed_board(&world, &server, &lan).await;
        mark(&server, old).await;
        let new = start(board(&world, &lan, "new").ticket(&ticket(&server, &lan).await)).await;
        let id = new.node().node_id();
        let mut valve = subscriber(&new, persistent("valve"), "valve/set").await;
        let operator = server.node().operator();
        operator.assign_durable(server.node().realm(), old, GATEWAY_SUBSCRIPTION, id).await.unwrap();
        send_commands(&server, 1..5).await;
        assert_eq!(received(&mut valve).await, commands(0..5));
        if !restarts_first {
            replace(&server, old, &new).await;
            assert_eq!(received(&mut valve).await, NOTHING);
        }
        stop(new, &lan).await;

        let new = settled(board(&world, &lan, "new")).await;
        let mut valve = subscriber(&new, persistent("valve"), "valve/set").await;
        if restarts_first {
            replace(&server, old, &new).await;
            assert_eq!(received(&mut valve).await, NOTHING);
        }
        let mut panel = subscriber(&new, persistent("panel"), "valve/set").await;
        assert_eq!(received(&mut panel).await, commands(0..5));
        assert_eq!(received(&mut valve).await, NOTHING, "{restarts_first}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_replacement_counts_the_commands_that_no_device_has_claimed() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let first = failed_board(&world, &server, &lan).await;
    let second = start(board(&world, &lan, "second").ticket(&ticket(&server, &lan).await)).await;
    let mut lamp = subscriber(&second, persistent("lamp"), "lamp/set").await;
    replace(&server, first, &second).await;
    assert_eq!(received(&mut lamp).await, ["lamp/set 0"]);
    send_commands(&server, 1..3).await;
    server.node().operator().clear_losses();

    let id = second.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    stop(second, &lan).await;
    replace(&server, id, &new_board(&world, &server, &lan).await).await;
    assert_eq!(lost(&server), 3);
}

#[tokio::test(start_paused = true)]
async fn a_second_replacement_does_not_count_readings_as_lost_commands() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let first = working_board(&world, &server, &lan).await;
    let id = first.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    stop(first, &lan).await;
    let second = start(board(&world, &lan, "second").ticket(&ticket(&server, &lan).await)).await;
    sleep(10 * SECOND).await;
    publish(&second, 0, &["z/door open", "local/hum 3"]).await;
    replace(&server, id, &second).await;

    let id = second.node().node_id();
    mark(&server, id).await;
    sleep(10 * SECOND).await;
    stop(second, &lan).await;
    let third = new_board(&world, &server, &lan).await;
    replace(&server, id, &third).await;
    assert_eq!(received(&mut persistent("valve").to(&third).await).await, commands(0..2));
    assert_eq!((lost(&server), warnings(&server).await), (0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn the_outbox_of_a_stopped_board_is_reported_as_it_was_at_the_stop() {
    for is_delivered in [true, false] {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let old = board(&world, &lan, "old").set("fleet.report", "true");
        let old = settled(old.ticket(&ticket(&server, &lan).await)).await;
        let id = old.node().node_id();
        let office_lan = world.lan(2);
        let office = || world.unscoped(&office_lan, "office");
        office_lan.set_as_default(&tokio::runtime::Handle::current());
        let invitation = server.node().operator().mesh().invite(Invite::new()).await.unwrap();
        let reader = settled(office().ticket(&invitation.to_string())).await;
        let options = SubscribeOptions::default().durable("archive").unwrap();
        drop(reader.node().subscribe_durable(reader.node().realm(), "sites.van.z.*", options).await.unwrap());
        sleep(10 * SECOND).await;
        stop(reader, &office_lan).await;

        // The board's last answer is the opposite of what it leaves behind.
        if is_delivered {
            publish(&old, 0, &["z/door open"]).await;
        }
        server.node().operator().sites().await.unwrap();
        let _reader = match is_delivered {
            true => Some(settled(office()).await),
            false => None,
        };
        publish(&old, 0, &["z/door shut"]).await;
        mark(&server, id).await;
        stop(old, &lan).await;
        replace(&server, id, &new_board(&world, &server, &lan).await).await;
        let warnings = warnings(&server).await;
        assert_eq!(warnings.concat().contains("in its outbox are lost"), !is_delivered, "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn commands_that_a_second_board_has_never_received_keep_their_order_at_a_third() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let first = failed_board(&world, &server, &lan).await;
    let second = start(board(&world, &lan, "second").ticket(&ticket(&server, &lan).await)).await;
    second.node().operator().proxy().pause_intake(10 * MINUTE);
    drop(subscriber(&second, persistent("valve"), "valve/set").await);
    drop(subscriber(&second, persistent("lamp"), "lamp/set").await);
    replace(&server, first, &second).await;
    sleep(10 * SECOND).await;
    let id = second.node().node_id();
    stop(second, &lan).await;
    send_commands(&server, 1..3).await;

    mark(&server, id).await;
    let third = new_board(&world, &server, &lan).await;
    let mut valve = subscriber(&third, persistent("valve"), "valve/set").await;
    sleep(20 * SECOND).await;
    let operator = server.node().operator();
    operator
        .assign_durable(server.node().realm(), id, GATEWAY_SUBSCRIPTION, third.node().node_id())
        .await
        .unwrap();
    replace(&server, id, &third).await;
    assert_eq!(received(&mut valve).await, commands(0..3));
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_each_of_several_marked_boards() {
    for unjoined in [0, 255].map(|byte| NodeId::from_bytes([byte; 32])) {
        let (world, server) = World::start().await;
        let lan = world.lan(1);
        let old = failed_board(&world, &server, &lan).await;
        mark(&server, unjoined).await;
        mark(&server, old).await;
        let new = new_board(&world, &server, &lan).await;
        let mut valve = subscriber(&new, persistent("valve"), "valve/set").await;
        sleep(20 * SECOND).await;
        send_commands(&server, 1..3).await;
        replace(&server, old, &new).await;
        assert_eq!(received(&mut valve).await, commands(0..3));
    }
}

#[tokio::test(start_paused = true)]
async fn the_backlogs_of_two_replaced_boards_begin_with_the_older_commands() {
    let (world, server) = World::start().await;
    let lan = world.lan(1);
    let first = settled(board(&world, &lan, "first").ticket(&ticket(&server, &lan).await)).await;
    let mut valve = subscriber(&first, persistent("valve"), "valve/set").await;
    let second = board(&world, &lan, "second").listen("192.168.1.4:4000");
    let second = settled(second.ticket(&ticket(&server, &lan).await)).await;
    sleep(MINUTE).await;
    let old = [&first, &second].map(|it| it.node().node_id());
    stop(second, &lan).await;
    send_commands(&server, 0..2).await;
    assert_eq!(received(&mut valve).await, commands(0..2));
    drop(valve);
    stop(first, &lan).await;
    send_commands(&server, 2..4).await;

    let new = new_board(&world, &server, &lan).await;
    sleep(30 * SECOND).await;
    let operator = server.node().operator();
    for id in old {
        operator.replace_site(id, new.node().node_id()).await.unwrap();
    }
    let mut valve = subscriber(&new, persistent("valve"), "valve/set").await;
    assert_eq!(received(&mut valve).await, commands(0..4));
}
