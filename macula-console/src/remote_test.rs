//! Tests of remote administration, from the forwarding node to the site.

use axum::body::{Body, to_bytes};
use axum::{Extension, Router};
use macula::authorization::{AdminLevel, Policy};
use macula::mesh::Invite;
use macula::{Decode as _, Node};
use macula_testkit::in_time;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::*;
use crate::caller::RemoteAccess;
use crate::{Control, routes};

/// A node with its admin API.
struct Member {
    node: Node,
    shared: Arc<Shared>,
    _data: TempDir,
}

impl Member {
    async fn start(name: &str, configure: impl FnOnce(macula::NodeBuilder) -> macula::NodeBuilder) -> Self {
        let data = tempfile::tempdir().unwrap();
        let builder = Node::builder().name(name).listen("127.0.0.1:0").data_dir(data.path());
        let node = configure(builder).start().await.unwrap();
        let shared = Shared::new(&node, Control::new(CancellationToken::new(), |_| Ok(())));
        serve(&shared, &TaskTracker::new());
        Self { node, shared, _data: data }
    }

    /// Starts the holder of a closed mesh's key, and a site without roles.
    async fn server_and_site() -> (Self, Self) {
        let server = Self::start("server", |builder| builder).await;
        server.node.operator().mesh().create("field", Vec::new()).await.unwrap();
        let ticket = server.node.operator().mesh().invite(Invite::default()).await.unwrap().to_string();
        let site = Self::start("site", |builder| builder.ticket(&ticket)).await;
        site.node.joined().await.unwrap();
        (server, site)
    }

    fn router(&self, caller: Caller) -> Router {
        routes::router(self.shared.clone()).layer(Extension(caller))
    }

    /// Sends `METHOD /path` to a site.
    async fn open(&self, caller: Caller, site: &Node, line: &str, body: &Value) -> Response {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder()
            .method(method)
            .uri(format!("/v1/remote/{}{path}", site.node_id()))
            .header("content-type", "application/json")
            .header("authorization", "Bearer secret")
            .header("cookie", "secret");
        let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
        in_time(line, self.router(caller).oneshot(request.body(body).unwrap())).await.unwrap()
    }

    async fn ask(&self, site: &Self, line: &str, body: &Value) -> (u16, String) {
        let response = self.open(Caller::local(), &site.node, line, body).await;
        let status = response.status().as_u16();
        (status, String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap())
    }

    async fn assert_refused(&self, site: &Self, line: &str, cause: &str) {
        let (status, error) = self.ask(site, line, &Value::Null).await;
        assert!(status == 403 && error.contains(cause), "{line}: {status} {error}");
    }

    fn allow(&self, access: &str) {
        self.node.operator().set_config("admin.remote", access).unwrap();
    }
}

const STATUS: &str = "GET /v1/status";

#[tokio::test(flavor = "multi_thread")]
async fn changes_need_an_opt_in_and_are_logged() {
    let (server, site) = Member::server_and_site().await;
    let (status, body) = server.ask(&site, STATUS, &Value::Null).await;
    assert!(status == 200 && body.contains(r#""name":"site""#), "{status} {body}");
    assert!(server.ask(&server, STATUS, &Value::Null).await.1.contains(r#""name":"server""#));
    assert!(server.ask(&site, "GET /v1/session", &Value::Null).await.1.contains("viewer"));

    // The body is larger than the buffers on the way.
    let payload = "confidential".repeat(50_000);
    let message = json!({ "topic": "home.door", "encoding": "text", "payload": payload });
    let mut door = site.node.subscribe("home.door").await.unwrap();
    assert_eq!(server.ask(&site, "POST /v1/publish", &message).await.0, 403);
    assert_eq!(server.ask(&site, "POST /v1/trace/publish", &message).await.0, 403);
    site.allow("change");
    assert_eq!(server.ask(&site, "POST /v1/publish", &message).await.0, 200);
    assert_eq!(in_time("the message", door.recv()).await.unwrap().text().unwrap(), payload);

    let (_, events) = server.ask(&site, "GET /v1/events", &Value::Null).await;
    let changes: Vec<_> = events.lines().filter(|line| line.contains("remote_change")).collect();
    assert_eq!(changes.len(), 3, "reads are not logged: {events}");
    assert!(changes[0].contains("403 Forbidden"), "{}", changes[0]);
    for part in
        ["POST /v1/publish", "home.door", "200 OK", "the node's user", &server.node.node_id().to_string()]
    {
        assert!(changes[2].contains(part), "{part}: {}", changes[2]);
    }
    assert!(!events.contains("confidential"));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_has_the_access_that_it_declares() {
    let (server, site) = Member::server_and_site().await;
    let with = |remote| {
        let routes = routes::sections().into_iter().flat_map(|section| section.routes);
        let chosen = routes.filter(move |route| route.users.remote == remote);
        chosen
            .map(|route| format!("{} {}", route.method, route.path.replace(['{', '}'], "")))
            .collect::<Vec<_>>()
    };
    for line in with(RemoteAccess::WithOptIn) {
        server.assert_refused(&site, &line, "may only be read").await;
    }
    site.allow("change");
    let local = with(RemoteAccess::Never);
    for line in &local {
        server.assert_refused(&site, line, "only possible at the site").await;
    }
    for secret in ["GET /v1/mesh/export", "POST /v1/mesh/tickets", "POST /v1/tokens", "POST /v1/console"] {
        assert!(local.iter().any(|line| line == secret), "{secret}");
    }
    let onwards = format!("GET /v1/remote/{}/v1/status", server.node.node_id());
    server.assert_refused(&site, &onwards, "only possible at the site").await;
    let (_, ticket) = server.ask(&site, "GET /v1/config/bootstrap.ticket", &Value::Null).await;
    assert!(ticket.contains(r#""value":null"#), "{ticket}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_operators_of_a_closed_mesh_are_admitted() {
    let (server, site) = Member::server_and_site().await;
    site.assert_refused(&server, STATUS, "nor has the role `operator`").await;
    let viewer = Caller { level: Some(AdminLevel::Viewer), ..Caller::local() };
    assert_eq!(server.open(viewer, &site.node, STATUS, &Value::Null).await.status(), 403);
    assert_eq!(server.open(Caller::anonymous(), &site.node, STATUS, &Value::Null).await.status(), 401);

    site.node
        .operator()
        .set_policy(Some(Policy::parse("policy", "[role.authority]\nadmin = \"viewer\"").unwrap()));
    server.assert_refused(&site, STATUS, "the policy does not give").await;

    let first = Member::start("first", |builder| builder).await;
    let seed = first.node.listen_addrs()[0].to_string();
    let second = Member::start("second", |builder| builder.seed(&seed)).await;
    second.node.joined().await.unwrap();
    second.assert_refused(&first, STATUS, "closed mesh").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_ends_when_the_site_withdraws_access() {
    let (server, site) = Member::server_and_site().await;
    let response = server.open(Caller::local(), &site.node, "GET /v1/members/events", &Value::Null).await;
    let mut lines = response.into_body().into_data_stream();
    in_time("the member list", lines.next()).await.unwrap().unwrap();
    site.allow("off");
    site.shared.http_server.streams.recheck();
    in_time("the end", async { while let Some(Ok(_)) = lines.next().await {} }).await;
    server.assert_refused(&site, STATUS, "`off`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_streams_free_their_place() {
    let (server, site) = Member::server_and_site().await;
    let follow =
        async || server.open(Caller::local(), &site.node, "GET /v1/members/events", &Value::Null).await;
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(follow().await);
    }
    assert!(streams.iter().all(|stream| stream.status() == 200));
    assert!(server.ask(&site, STATUS, &Value::Null).await.1.contains("overloaded"));
    drop(streams);
    in_time("a free place", async { while follow().await.status() != 200 {} }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn site_gets_no_credentials_and_cannot_serve_a_page() {
    let (server, site) = Member::server_and_site().await;
    site.node.operator().accept_admin(|_, mut stream| {
        tokio::spawn(async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let head = "HTTP/1.1 401 No\r\ncontent-type: text/plain;,text/html\r\nset-cookie: a=b\r\n\r\n";
            stream.write_all(&[head.as_bytes(), &request].concat()).await.unwrap();
        });
    });
    let (head, echo) = server.open(Caller::local(), &site.node, STATUS, &Value::Null).await.into_parts();
    assert_eq!(head.status, 403);
    assert_eq!(head.headers["content-type"], "text/plain");
    assert!(!head.headers.contains_key("set-cookie"));
    let echo = String::from_utf8(to_bytes(echo, usize::MAX).await.unwrap().into()).unwrap();
    assert!(echo.starts_with(STATUS) && !echo.contains("secret"), "{echo}");
}

#[tokio::test(flavor = "multi_thread")]
async fn viewers_read_only_the_metrics_of_sites_and_only_with_an_opt_in() {
    let (server, site) = Member::server_and_site().await;
    let viewer = || Caller { level: Some(AdminLevel::Viewer), ..Caller::local() };
    let status = async |line| server.open(viewer(), &site.node, line, &Value::Null).await.status().as_u16();
    assert_eq!(status("GET /metrics").await, 403);
    server.node.operator().set_config("admin.site_metrics", "true").unwrap();
    assert_eq!(status("GET /metrics").await, 200);
    for line in [STATUS, "POST /metrics", "GET /metrics/../v1/log"] {
        assert_eq!(status(line).await, 403, "{line}");
    }
    let (_, targets) = server.ask(&server, "GET /v1/sites/targets", &Value::Null).await;
    let labels = &serde_json::from_str::<Value>(&targets).unwrap()[1]["labels"];
    assert_eq!(labels["__metrics_path__"], format!("/v1/remote/{}/metrics", site.node.node_id()));

    let token = Caller { by: Some(crate::api::SignedInBy::Token), ..Caller::local() };
    let line = format!("GET /v1/forward?site={}&service=ssh", site.node.node_id());
    assert_eq!(server.open(token, &server.node, &line, &Value::Null).await.status(), 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_site_gets_no_request_that_it_would_take_further() {
    let (server, site) = Member::server_and_site().await;
    let other = server.node.node_id();
    let discard = format!("DELETE /v1/outbox?node={other}");
    site.allow("change");
    assert_eq!(server.ask(&site, &discard, &Value::Null).await.0, 200);

    for (version, minor) in [("0.2.0", 2), ("0.3.0", 3), ("0.10.0", 10), ("unheard of", 0)] {
        site.node.operator().accept_admin(move |_, stream| {
            let router =
                Router::new().fallback(move || async move { json!({ "version": version }).to_string() });
            tokio::spawn(serve_local(Box::new(stream), (), router, CancellationToken::new()));
        });
        for (line, safe_since) in [
            (discard.as_str(), 3),
            (&format!("DELETE /v1/durable/archive?realm=default&node={other}"), 3),
            (&format!("DELETE /v1/durable/archive?node={}", site.node.node_id()), 0),
            ("DELETE /v1/durable/archive", 0),
            ("POST /v1/durable/archive/move", 3),
            ("POST /v1/groups/recover", 4),
            ("GET /v1/outbox", 0),
        ] {
            let (status, body) = server.ask(&site, line, &Value::Null).await;
            assert_eq!(status, if minor < safe_since { 409 } else { 200 }, "{line} at {version}: {body}");
        }
    }
}
