//! The MQTT clients of a site, and those at the server that command them.

use std::rc::Rc;
use std::time::Duration;

use macula::pubsub::durable::GATEWAY_SUBSCRIPTION;
use macula_gateway::testing::probe::{Connect, Probe, block, text};
use tokio::time::{sleep, timeout};

use super::host::Host;
use super::plan::PlantedBug;
use super::traffic::{Delivery, Gateway, Receiver, Sender, Tag};
use super::world::{POLL_INTERVAL, World};
use crate::sessions::history::now;

const SESSION_EXPIRY_SECS: u32 = 86_400;

const READING_INTERVAL: Duration = Duration::from_secs(2);
const COMMAND_INTERVAL: Duration = Duration::from_secs(2);

/// Longest sleep of a valve, and the silence after which it goes back to sleep.
const SLEEP_MAX: Duration = Duration::from_secs(50);
const AWAKE_TIME: Duration = Duration::from_millis(700);

/// Longest time for which a panel stays away from a board.
const PANEL_DELAY_MAX: Duration = Duration::from_secs(6);

const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;

/// Publishes readings at a site's current board until the traffic ends.
pub(super) async fn meter(world: Rc<World>, site: usize) {
    while !world.is_quiet.get() {
        sleep(READING_INTERVAL).await;
        send_reading(world.clone(), world.board(site), false).await;
    }
}

/// Publishes a reading from a persistent session. Returns `None` unless that is acknowledged.
pub(super) async fn send_reading(world: Rc<World>, board: Rc<Host>, takes_commands: bool) -> Option<()> {
    let (stream, exited) = board.connect()?;
    let tag = world.traffic.borrow_mut().next_tag(board.site, Sender::Meter(board.number));
    let sent_at = now();
    let exchange = async {
        let mut client = Connect::new("meter").persistent(SESSION_EXPIRY_SECS).to(stream).await;
        client.is_accepted().then_some(())?;
        if takes_commands {
            subscribe(&mut client, "command/meter").await?;
            client.bytes().await?;
        }
        publish(&mut client, "meter/hall", tag).await
    };
    exited.run_until_cancelled(exchange).await?.filter(|()| !exited.is_cancelled())?;
    world.traffic.borrow_mut().acknowledged.insert(tag, sent_at);
    Some(())
}

/// Commands a device from the time at which the server knows its subscription, until the traffic ends.
pub(super) async fn controller(world: Rc<World>, site: usize, device: Receiver) {
    let is_known = || {
        let board = world.board(site);
        let backlogs = world.server.node().map(|node| node.operator().backlogs()).unwrap_or_default();
        let mut of_board =
            backlogs.iter().filter(|it| Some(it.owner) == board.id() && it.name == GATEWAY_SUBSCRIPTION);
        board.subscribers.borrow().contains(&device)
            && of_board.any(|backlog| backlog.patterns.iter().any(|pattern| pattern.contains("command")))
    };
    while !is_known() && !world.is_quiet.get() {
        sleep(POLL_INTERVAL).await;
    }
    while !world.is_quiet.get() {
        send_command(&world, site, device).await;
        sleep(COMMAND_INTERVAL.mul_f64(rand::random_range(0.1..2.0))).await;
    }
}

/// Returns `None` unless the command is acknowledged.
pub(super) async fn send_command(world: &World, site: usize, device: Receiver) -> Option<()> {
    let (stream, exited) = world.server.connect()?;
    let tag = world.traffic.borrow_mut().next_tag(site, Sender::Controller(device));
    let sent_at = now();
    let addressee = if world.has_bug(PlantedBug::MisrouteCommands) { 0 } else { site };
    let topic = format!("sites/{}/{}", world.any_name_of(addressee), filter_of(device));
    let exchange = async {
        let mut client = Connect::new(&format!("{device:?}-{site}")).to(stream).await;
        client.is_accepted().then_some(())?;
        publish(&mut client, &topic, tag).await
    };
    exited.run_until_cancelled(exchange).await?.filter(|()| !exited.is_cancelled())?;
    world.note(&format!("sent `{tag}`"));
    world.traffic.borrow_mut().acknowledged.insert(tag, sent_at);
    Some(())
}

/// Runs a client with a persistent session at a site's current board. Never returns.
pub(super) async fn subscriber(world: Rc<World>, site: usize, receiver: Receiver) {
    let mut is_subscribed = false;
    let mut suffix = 0;
    loop {
        let pause = match receiver {
            Receiver::Valve if is_subscribed && !world.is_quiet.get() => SLEEP_MAX.mul_f64(rand::random()),
            Receiver::Panel => PANEL_DELAY_MAX.mul_f64(rand::random()),
            _ => POLL_INTERVAL,
        };
        sleep(pause).await;
        let board = world.board(site);
        let Some((stream, exited)) = board.connect() else { continue };
        // On every other board, the panel is a new client.
        if receiver == Receiver::Panel && board.number % 2 == 1 {
            suffix = board.number;
        }
        let id = format!("{receiver:?}-{suffix}");
        let connection = async {
            let connect = Connect { keep_alive_secs: 0, ..Connect::new(&id).persistent(SESSION_EXPIRY_SECS) };
            let mut client = connect.to(stream).await;
            client.is_accepted().then_some(())?;
            // The valve trusts its session, and the others always subscribe.
            is_subscribed &= client.has_session() && receiver == Receiver::Valve;
            if !is_subscribed {
                subscribe(&mut client, filter_of(receiver)).await?;
            }
            while Rc::ptr_eq(&board, &world.board(site)) {
                if is_subscribed {
                    board.subscribers.borrow_mut().insert(receiver);
                }
                if timeout(AWAKE_TIME, client.readable()).await.is_err() {
                    (receiver != Receiver::Valve || !is_subscribed).then_some(())?;
                    continue;
                }
                let packet = client.bytes().await.filter(|_| !exited.is_cancelled())?;
                is_subscribed |= packet[0] == SUBACK;
                if let Some((id, tag)) = read_publish(&packet) {
                    if receiver != Receiver::Panel {
                        world.note(&format!("board {} delivered `{tag}`", board.number));
                    }
                    let is_cut_off = board.node().is_some_and(|node| node.members().len() == 1);
                    let is_only_board = board.node().is_some_and(|node| {
                        node.operator().scope().is_some_and(|it| it.members().len() == 1)
                    });
                    let gateway = Some(Gateway {
                        board: board.number,
                        is_cut_off,
                        is_only_board,
                        starts: board.starts(),
                    });
                    world.traffic.borrow_mut().deliveries.push(Delivery {
                        site,
                        receiver,
                        client: suffix,
                        tag,
                        at: now(),
                        gateway,
                    });
                    client.try_send(PUBACK, id).await.ok()?;
                }
            }
            Some(())
        };
        exited.run_until_cancelled(connection).await;
    }
}

/// Returns whether the gateway accepts `user` with the password `secret`.
pub(super) async fn signs_in(board: &Host, user: &str) -> bool {
    let Some((stream, _)) = board.connect() else { return false };
    Connect { user: Some(user), ..Connect::new(user) }.to(stream).await.is_accepted()
}

const fn filter_of(receiver: Receiver) -> &'static str {
    match receiver {
        Receiver::Lamp => "command/lamp",
        Receiver::Valve => "command/valve",
        Receiver::Panel | Receiver::History => "meter/+",
    }
}

async fn subscribe(client: &mut Probe, filter: &str) -> Option<()> {
    client.try_send(SUBSCRIBE, &[vec![0, 1], block(5, &[]), text(filter), vec![1]].concat()).await.ok()
}

/// Returns `None` unless the message is acknowledged.
async fn publish(client: &mut Probe, topic: &str, tag: Tag) -> Option<()> {
    let body = [text(topic), vec![0, 2], block(5, &[]), tag.to_string().into_bytes()].concat();
    client.try_send(PUBLISH_QOS_1, &body).await.ok()?;
    let answer = client.bytes().await?;
    (answer[0] == PUBACK && answer.get(4).is_none_or(|reason| *reason < 0x80)).then_some(())
}

/// Returns the packet identifier and the content of a QoS 1 PUBLISH, whose lengths each take one byte.
fn read_publish(packet: &[u8]) -> Option<(&[u8], Tag)> {
    (packet[0] & 0xF6 == PUBLISH_QOS_1).then_some(())?;
    let (id, rest) = packet[4 + usize::from(packet[3])..].split_at(2);
    Some((id, Tag::parse(&rest[1 + usize::from(rest[0])..]).expect("all messages are tagged")))
}
