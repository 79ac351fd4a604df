//! Forwarded TCP connections between real nodes.

use std::io::ErrorKind;

use macula::Node;
use macula::authorization::Policy;
use macula::forward::{ServiceError, ServiceStream};
use macula::mesh::Invite;
use macula_testkit::{in_time, wait_until};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// A server and a site in a closed mesh. Both offer `listener` as `web`.
struct Fleet {
    server: Node,
    van: Node,
    listener: TcpListener,
    _data: TempDir,
}

impl Fleet {
    async fn start() -> Self {
        let data = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let builder = |name: &str| {
            let builder = Node::builder().name(name).listen("127.0.0.1:0").data_dir(data.path().join(name));
            builder.set("forward.services", format!("web={}", listener.local_addr().unwrap()))
        };
        let server = builder("server").start().await.unwrap();
        server.operator().mesh().create("field", Vec::new()).await.unwrap();
        let ticket = server.operator().mesh().invite(Invite::default()).await.unwrap().to_string();
        let van = builder("van").ticket(&ticket).start().await.unwrap();
        van.joined().await.unwrap();
        Self { server, van, listener, _data: data }
    }

    async fn connect(&self, from: &Node, to: &Node) -> Result<(ServiceStream, TcpStream), ServiceError> {
        let stream = from.operator().connect_service(to.node_id(), "web").await?;
        Ok((stream, self.listener.accept().await.unwrap().0))
    }
}

fn set_policy(node: &Node, text: &str) {
    node.operator().set_policy(Some(Policy::parse("policy", text).unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_direction_ends_separately_and_the_site_logs_the_bytes() {
    let fleet = Fleet::start().await;
    let mut events = fleet.van.operator().events();
    let (mut stream, mut service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
    let request: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
    tokio::spawn(async move {
        let mut received = Vec::new();
        service.read_to_end(&mut received).await.unwrap();
        service.write_all(&received[1..]).await.unwrap();
    });
    stream.write_all(&request).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = Vec::new();
    in_time("the response", stream.read_to_end(&mut response)).await.unwrap();
    assert!(response == request[1..]);
    in_time("the confirmation", stream.closed()).await.unwrap();

    let parts = ["service_disconnected", "server", "web", "3000000", "2999999"];
    let is_record = |event: String| parts.iter().all(|part| event.contains(part));
    in_time("the record", async { while !is_record(format!("{:?}", events.recv().await.unwrap())) {} }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_downloads_are_bounded_and_delay_no_message() {
    let fleet = Fleet::start().await;
    let mut streams = Vec::new();
    for _ in 0..48 {
        let (stream, mut service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
        tokio::spawn(async move { tokio::io::copy(&mut tokio::io::repeat(7), &mut service).await });
        wait_until("its window is full", || stream.received_bytes() > 450_000).await;
        streams.push(stream);
    }
    let mut alarms = fleet.server.subscribe("alarm").await.unwrap();
    fleet.van.publish("alarm", "fire").await.unwrap();
    in_time("the message", alarms.recv()).await.unwrap();
    assert!(streams.iter().all(|stream| stream.received_bytes() < 600_000));

    assert!(matches!(fleet.connect(&fleet.server, &fleet.van).await, Err(ServiceError::Unavailable(_))));
    streams.pop();
    in_time("a free place", async { while fleet.connect(&fleet.server, &fleet.van).await.is_err() {} }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_needs_a_right_and_cannot_choose_an_address() {
    let fleet = Fleet::start().await;
    let Fleet { server, van, .. } = &fleet;
    let is_forbidden =
        async |from, to| matches!(fleet.connect(from, to).await, Err(ServiceError::Forbidden(_)));
    let address = fleet.listener.local_addr().unwrap().to_string();
    let chosen = server.operator().connect_service(van.node_id(), &address).await;
    assert!(matches!(chosen, Err(ServiceError::NotOffered(_))), "{chosen:?}");
    assert!(is_forbidden(van, server).await);
    set_policy(server, "[all_nodes]\ncall = ['#']\nconnect = ['van.web', 'server.ssh']");
    assert!(is_forbidden(van, server).await);
    set_policy(van, "[role.authority]\nadmin = 'operator'");
    fleet.connect(server, van).await.unwrap();
    set_policy(van, "[role.authority]\nadmin = 'operator'\ndeny_connect = ['*.web']");
    assert!(is_forbidden(server, van).await);
    assert!(Policy::parse("policy", "[all_nodes]\ndeny_connect = ['web']").is_err(), "it would deny nothing");

    let open = || Node::builder().listen("127.0.0.1:0").set("forward.services", format!("web={address}"));
    let first = open().start().await.unwrap();
    let second = open().seed(&first.listen_addrs()[0].to_string()).start().await.unwrap();
    second.joined().await.unwrap();
    set_policy(&first, "[all_nodes]\nconnect = ['#']");
    assert!(fleet.connect(&second, &first).await.unwrap_err().to_string().contains("closed mesh"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_ends_with_its_service_its_right_or_its_caller_s_certificate() {
    for cause in ["does not offer", "`connect`", "revoked"] {
        let fleet = Fleet::start().await;
        let Fleet { server, van, .. } = &fleet;
        set_policy(server, "[all_nodes]\nconnect = ['*.web']");
        let (mut stream, mut service) = fleet.connect(van, server).await.unwrap();
        match cause {
            "does not offer" => _ = server.operator().set_config("forward.services", "").unwrap(),
            "`connect`" => set_policy(server, "[all_nodes]\ncall = ['#']"),
            _ => _ = server.operator().mesh().revoke(van.node_id()).await.unwrap(),
        }
        assert!(in_time("the service's end", service.read_u8()).await.is_err());
        let error = in_time(cause, stream.read_u8()).await.unwrap_err();
        assert!(error.kind() == ErrorKind::ConnectionAborted && error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_the_site_ends_the_connection_for_its_caller() {
    let fleet = Fleet::start().await;
    let (mut stream, _service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
    fleet.server.operator().mesh().revoke(fleet.van.node_id()).await.unwrap();
    let error = in_time("the end", stream.read_u8()).await.unwrap_err();
    assert!(error.to_string().contains("revoked"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_is_passed_on_in_both_directions() {
    let fleet = Fleet::start().await;
    let (stream, mut service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
    stream.abort("");
    assert_eq!(in_time("the reset", service.read_u8()).await.unwrap_err().kind(), ErrorKind::ConnectionReset);

    // During an upload, the site learns of the reset from a write.
    let (mut stream, mut service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
    tokio::spawn(async move {
        service.read_exact(&mut vec![0; 1_000_000]).await.unwrap();
        service.set_zero_linger().unwrap();
    });
    in_time("the failure", tokio::io::copy(&mut tokio::io::repeat(7), &mut stream)).await.unwrap_err();
    assert_eq!(stream.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionAborted);

    // The service ends its direction, and then refuses the upload.
    let (mut stream, service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
    drop(service);
    assert_eq!(stream.read_u8().await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    let writing = async { while stream.write_all(b"unread").await.is_ok() {} };
    in_time("the refusal", writing).await;
    assert!(stream.closed().await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_orderly_stop_of_either_node_ends_the_connection_at_once() {
    for is_site in [false, true] {
        let fleet = Fleet::start().await;
        let (mut stream, mut service) = fleet.connect(&fleet.server, &fleet.van).await.unwrap();
        let stopped = if is_site { &fleet.van } else { &fleet.server };
        stopped.shutdown().await;
        assert_eq!(
            in_time("the reset", service.read_u8()).await.unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
        let error = in_time("the error", stream.read_u8()).await.unwrap_err();
        assert!(error.to_string().contains("shutting down"), "{error}");
    }
}
