//! Checks that code from the first release's documentation and examples still compiles, with the same
//! inferred types.

// Existing programs may contain needless borrows, and use names that are now deprecated.
#![allow(deprecated)]
#![allow(clippy::needless_borrows_for_generic_args)]

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use macula::{
    Acknowledged, Call, Decode, Election, ElectionView, Error, HandlerError, Json, Log, LogOffset, MsgPack,
    Node, Published, Reply, Standing, SubscribeOptions,
};

/// An application type that converts into `Bytes`.
struct Order(u8);

impl From<Order> for Bytes {
    fn from(order: Order) -> Self {
        vec![order.0].into()
    }
}

/// The same conversion for a reference.
impl From<&Order> for Bytes {
    fn from(order: &Order) -> Self {
        vec![order.0].into()
    }
}

/// A generic wrapper with the same bounds as the released method.
async fn stand(election: &Election, value: impl Into<Bytes>) -> Result<Standing, Error> {
    election.campaign(value).await
}

async fn keep<E: Into<Bytes>>(log: &Log, entry: E) -> Result<LogOffset, Error> {
    log.append(entry).await
}

async fn campaigns(node: &Node) -> Result<(), Error> {
    let election = node.election("matchmaking")?;
    election.register_callback(|view| println!("this node leads: {}", view.is_leader));
    election.on_change(|view: ElectionView| drop(view));
    let standing: Standing = election.campaign("10.0.0.7:9000").await?;
    assert!(matches!(standing, Standing::Granted(_)));
    election.campaign(7.to_string()).await?;
    election.campaign(Bytes::new()).await?;
    election.campaign(vec![]).await?;
    election.campaign(&b"as a slice"[..]).await?;
    election.campaign(Order(1)).await?;
    stand(&election, "").await?;
    Ok(())
}

async fn appends(node: &Node) -> Result<u64, Error> {
    let log = node.log("orders")?;
    let entry = Bytes::from_static(b"an entry");
    log.append("one chair").await?;
    log.append(format!("written under fencing token {}", 1)).await?;
    log.append(entry.clone()).await?;
    log.append(vec![1, 2, 3]).await?;
    log.append(Vec::new()).await?;
    log.append(vec![4].into_boxed_slice()).await?;
    log.append(BytesMut::from("a buffer")).await?;
    let slice: &'static [u8] = &[5, 6];
    log.append(slice).await?;
    log.append(Order(7)).await?;
    log.append(&Order(8)).await?;
    keep(&log, "by a function").await?;
    let entries: Vec<Bytes> = ["a", "b"].into_iter().map(Bytes::from).collect();
    log.append_all(entries).await?;
    let first = log.append_all(vec!["c".into(), vec![9].into()]).await?;
    Ok(first.0 + 2)
}

#[tokio::test]
async fn campaigns_and_entries_accept_into_bytes() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().listen("127.0.0.1:0").start().await?;
    campaigns(&node).await?;
    let guard = node.lock("inventory")?.acquire(Duration::from_secs(5)).await?;
    guard.release().await?;
    let appended = appends(&node).await?;
    let entries = node.log("orders")?.read(LogOffset(0)).await?.entries;
    assert_eq!(entries.len() as u64, appended);
    assert_eq!((&entries[3].entry[..], &entries[8].entry[..]), (&[1, 2, 3][..], &[7][..]));
    node.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn entries_and_values_accept_typed_payloads() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().listen("127.0.0.1:0").start().await?;
    let election = node.election("matchmaking")?;
    election.campaign(Json(("10.0.0.7", 9000))).await?;
    let leader = election.get_leader().await?.expect("it was granted to the only candidate");
    assert_eq!(leader.decode::<Json<(String, u16)>>()?, Json(("10.0.0.7".to_owned(), 9000)));
    assert_eq!(election.get_members().await?[0].text()?, r#"["10.0.0.7",9000]"#);

    let log = node.log("readings")?;
    log.append(MsgPack(21.5)).await?;
    let first = log.append_many([22.0, 22.5].map(Json)).await?;
    assert_eq!(first, LogOffset(1));
    let entries = log.read(LogOffset(0)).await?.entries;
    assert_eq!(entries[0].decode::<MsgPack<f64>>()?, MsgPack(21.5));
    assert_eq!(entries[2].decode::<Json<f64>>()?, Json(22.5));
    assert_eq!(log.append_fenced(leader.token, Json(23.0)).await?, LogOffset(3));

    let wrong = std::collections::BTreeMap::from([((1, 2), 3)]);
    assert!(matches!(log.append(Json(wrong)).await, Err(Error::Codec(_))), "JSON keys must be strings");
    node.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn messages_and_calls_take_typed_payloads() -> Result<(), Box<dyn std::error::Error>> {
    use macula::Publish;

    let node = Node::builder().listen("127.0.0.1:0").start().await?;
    let mut rooms = node.subscribe("home.*").await?;
    let _published: Published = node.publish("home.kitchen", "21.5").await?;
    node.publish("home.kitchen", Json(21.5)).await?;
    node.publish("home.kitchen", vec![1, 2]).await?;
    node.publish("home.kitchen", (Bytes::from_static(b"<a/>"), "text/xml")).await?;
    node.publish_with(Publish::new("home.kitchen", String::from("22"))?.header("kind", "reading")).await?;
    let kitchen = node.publisher("home.kitchen")?;
    kitchen.publish("20.5").await?;
    kitchen.publish_many([20.5, 21.0].into_iter().map(Json)).await?;
    let message = rooms.recv().await.expect("the node is running");
    assert_eq!((message.topic.as_str(), message.text()?), ("home.kitchen", "21.5".to_owned()));
    drop(rooms);
    let order = Publish::new("shop.web", "three apples")?;
    let acknowledged: Acknowledged = node.publish_acknowledged(order, Duration::from_secs(5)).await?;
    assert!(acknowledged.missed.is_empty());
    let large = SubscribeOptions::default().filter(r#"header.kind == "order" && json.amount > 10"#)?;
    let _orders = node.subscribe_in(node.realm(), "shop.*", large.group("workers")?).await?;

    let add = |call: Call| async move {
        let Json((a, b)) = call.decode::<Json<(i64, i64)>>()?;
        macula::reply(Json(a + b))
    };
    let _offer = node.register("math.add", add).await?;
    let Json(three) = node.call("math.add", Json((1, 2))).await?.decode::<Json<i64>>()?;
    assert_eq!(three, 3);
    let echo = |call: Call| async move { Ok::<_, HandlerError>(Reply::new(call.payload.clone())) };
    let _offer = node.register("echo", echo).await?;
    assert_eq!(node.call("echo", "").await?.text()?, "");
    node.shutdown().await;
    Ok(())
}
