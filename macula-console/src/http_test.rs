use std::net::SocketAddr;
use std::sync::Arc;

use macula::Node;
use macula::authorization::Policy;
use macula_http::ClientUser;
use macula_testkit::{in_time, reserve_addr, reserve_port, wait_for, wait_until};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::guarded_router;
use crate::Control;
use crate::api::{CreateToken, Role};
use crate::shared::Shared;

/// A node that serves HTTP on a free loopback port.
struct Served {
    node: Node,
    shared: Arc<Shared>,
    place: tempfile::TempDir,
}

/// A parsed HTTP response.
struct Reply {
    status: u16,
    head: String,
    body: Value,
}

impl Served {
    async fn start() -> Self {
        let place = tempfile::tempdir().unwrap();
        let builder = Node::builder().listen("127.0.0.1:0").data_dir(place.path());
        let node = builder.set("admin.http", "0").start().await.unwrap();
        let shared = Shared::new(&node, Control::new(CancellationToken::new(), |_| Ok(())));
        shared.http_server.start(&|| guarded_router(&shared), &node).unwrap();
        Self { node, shared, place }
    }

    fn link(&self) -> String {
        self.shared.http_server.link(&|| guarded_router(&self.shared), &self.node, false).unwrap().url
    }

    /// Returns the listener's address as `127.0.0.1:PORT`.
    fn host(&self) -> String {
        self.link().split('/').nth(2).unwrap().to_owned()
    }

    fn token(&self, name: &str, role: Role) -> String {
        let params = CreateToken { name: name.into(), role, expires_ms: None };
        format!("authorization: Bearer {}", self.shared.http_server.tokens.create(params).unwrap().token)
    }

    async fn ask(&self, line: &str, headers: &[&str], body: &Value) -> Reply {
        let host = self.host();
        ask(TcpStream::connect(&host).await.unwrap(), &host, line, headers, body).await
    }

    async fn status(&self, line: &str, headers: &[&str]) -> u16 {
        let hello = json!({ "topic": "home.door", "encoding": "text", "payload": "open" });
        self.ask(line, headers, if line == PUBLISH { &hello } else { &Value::Null }).await.status
    }
}

/// Sends one request, given as `METHOD /path`, and reads the whole response.
async fn ask(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    line: &str,
    headers: &[&str],
    body: &Value,
) -> Reply {
    let body = body.to_string();
    let named = if headers.iter().any(|header| header.starts_with("host:")) { "" } else { "host: " };
    let host = if named.is_empty() { String::new() } else { format!("{named}{host}\r\n") };
    let extra: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let length = body.len();
    let head = format!(
        "{line} HTTP/1.1\r\n{host}{extra}connection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    // The server may reject the request and close before the body is written.
    let _ = stream.write_all(body.as_bytes()).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Reply { status, head: head.to_lowercase(), body: serde_json::from_str(body).unwrap_or_default() }
}

const STATUS: &str = "GET /v1/status";
const PUBLISH: &str = "POST /v1/publish";

#[tokio::test(flavor = "multi_thread")]
async fn token_access_is_limited_by_role_and_policy() {
    let served = Served::start().await;
    let anonymous = served.ask(STATUS, &[], &Value::Null).await;
    assert_eq!((anonymous.status, &anonymous.body["error"]["code"]), (401, &json!("forbidden")));
    assert!(
        anonymous.head.contains("www-authenticate: bearer") && anonymous.head.contains("default-src 'none'")
    );
    assert_eq!(served.status("GET /openapi.json", &[]).await, 200);
    assert_eq!(served.status(STATUS, &["authorization: Bearer macula_guessed"]).await, 401);

    let [anna, ben] = [served.token("anna", Role::Viewer), served.token("ben", Role::Operator)];
    assert_eq!((served.status(STATUS, &[&anna]).await, served.status(PUBLISH, &[&anna]).await), (200, 403));
    assert_eq!((served.status(STATUS, &[&ben]).await, served.status(PUBLISH, &[&ben]).await), (200, 200));
    let taking = "GET /v1/subscribe?pattern=home.door&group=workers";
    assert_eq!(served.status(taking, &[&anna]).await, 403, "a viewer must not join a queue group");

    assert_eq!(served.status("GET /v1/mesh/tickets", &[&anna]).await, 403);
    assert_eq!(served.status("GET /v1/mesh/tickets", &[&ben]).await, 200);

    let trace = async |dry_run: bool| {
        let params =
            json!({ "topic": "home.door", "encoding": "text", "payload": "open", "dry_run": dry_run });
        served.ask("POST /v1/trace/publish", &[&anna], &params).await.status
    };
    assert_eq!((trace(true).await, trace(false).await), (200, 403), "a viewer may only do dry runs");

    let policy = "[user.anna]\nadmin = \"operator\"\n";
    served.node.operator().set_policy(Some(Policy::parse("policy.toml", policy).unwrap()));
    assert_eq!(served.status(PUBLISH, &[&anna]).await, 403, "a policy cannot raise a token's role");
    assert_eq!(served.status(STATUS, &[&anna]).await, 200);
    assert_eq!(served.status(STATUS, &[&ben]).await, 403, "the policy has no rule for this user");

    served.shared.http_server.tokens.revoke("anna").unwrap();
    assert_eq!(served.status(STATUS, &[&anna]).await, 401);
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_ends_when_token_is_revoked() {
    let served = Served::start().await;
    let token = served.token("anna", Role::Viewer);
    let tokens = &served.shared.http_server.tokens;
    let headers = [&*token];
    let reading = served.ask("GET /v1/subscribe?pattern=home.door", &headers, &Value::Null);
    let revoking = async {
        wait_until("the subscription", || !served.node.operator().subscriptions().is_empty()).await;
        tokens.revoke("anna").unwrap();
    };
    let both = async { tokio::join!(reading, revoking).0 };
    let read = in_time("the end of the stream", both).await;
    assert_eq!(read.status, 200);
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn code_sign_in_works_and_cross_site_requests_fail() {
    let served = Served::start().await;
    let link = served.link();
    let code = json!({ "code": link.split_once("code=").unwrap().1 });
    let signed_in = served.ask("POST /v1/session", &[], &code).await;
    assert_eq!((signed_in.status, &signed_in.body["role"]), (200, &json!("operator")));
    assert_eq!(served.ask("POST /v1/session", &[], &code).await.status, 401, "a code works only once");

    let cookie = signed_in.head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("httponly") && cookie.contains("samesite=strict"), "{cookie}");
    // `head` is lower-cased, which corrupts the cookie value, so create a second session.
    let (value, _) = served.shared.http_server.sessions.begin(super::Credential::Code, ClientUser::Unknown);
    let cookie = format!("cookie: a=René; {}={value}", cookie.split('=').next().unwrap());
    let session = served.ask("GET /v1/session", &[&cookie], &Value::Null).await;
    assert_eq!((session.status, &session.body["by"]), (200, &json!("code")));
    assert_eq!(served.status(STATUS, &[&cookie, "authorization: Basic cHJveHk6cHJveHk="]).await, 200);
    for elsewhere in [
        "sec-fetch-site: same-site",
        "sec-fetch-site: cross-site",
        "origin: http://127.0.0.1:9",
        "host: rebound.example",
    ] {
        assert!(matches!(served.status(STATUS, &[&cookie, elsewhere]).await, 401 | 403), "{elsewhere}");
    }
    let opened =
        served.shared.http_server.link(&|| guarded_router(&served.shared), &served.node, true).unwrap().url;
    let code = json!({ "code": opened.split_once("code=").unwrap().1 });
    assert_eq!(
        served.ask("POST /v1/session", &[], &code).await.status,
        200,
        "the client runs as the node's user"
    );
    let metrics = served.node.operator().metrics();
    for counted in ["sign_ins_total 2", "sign_ins_refused_total 1"] {
        assert!(metrics.contains(&format!("\nmacula_http_{counted}\n")), "{counted}: {metrics}");
    }
    assert_eq!(served.status("DELETE /v1/session", &[&cookie]).await, 200);
    assert_eq!(served.status(STATUS, &[&cookie]).await, 401);
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_and_origin_are_checked_on_every_route() {
    let served = Served::start().await;
    let token = served.token("anna", Role::Operator);
    let host = "host: page.test";
    for route in crate::routes::sections().iter().flat_map(|section| &section.routes) {
        let line = format!("{} {}", route.method, route.path.replace(['{', '}'], ""));
        for page in [&[&*token, host, "origin: http://page.test"][..], &[&*token, "origin: http://page.test"]]
        {
            assert_eq!(served.status(&line, page).await, 403, "{line} {page:?}");
        }
        let is_public = route.users.level.is_none() && !route.path.starts_with("/v1/");
        assert_eq!(served.status(&line, &[host]).await == 403, !is_public, "{line}");
    }
    assert_eq!(served.status("GET /", &[host]).await, 403);
    assert_eq!(served.status("GET /metrics", &[&token, host]).await, 200, "a program may use any name");
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_proxy_are_remote_and_have_their_own_limits() {
    let served = Served::start().await;
    served.node.operator().set_config("security.trusted_proxies", "127.0.0.1").unwrap();
    let link =
        served.shared.http_server.link(&|| guarded_router(&served.shared), &served.node, true).unwrap().url;
    let code = json!({ "code": link.split_once("code=").unwrap().1 });
    assert_eq!(served.ask("POST /v1/session", &["via: 1.1 proxy"], &code).await.status, 401);
    assert_eq!(served.ask("POST /v1/session", &[], &code).await.status, 200);

    let guess = async |from: &str| {
        served.status(STATUS, &["authorization: Bearer guess", &format!("x-forwarded-for: {from}")]).await
    };
    for forged in 0..10 {
        assert_eq!(guess(&format!("198.51.100.{forged}, 192.0.2.1")).await, 401);
    }
    assert_eq!((guess("192.0.2.1").await, guess("192.0.2.2").await), (429, 401));
    served.node.shutdown().await;
}

/// Sends the head of a request, and reads until `expected` has arrived.
async fn begin(served: &Served, line: &str, headers: &str, expected: &str) -> TcpStream {
    let mut stream = TcpStream::connect(served.host()).await.unwrap();
    let head = format!("{line} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut read = Vec::new();
    while !read.ends_with(expected.as_bytes()) {
        read.push(stream.read_u8().await.unwrap());
    }
    stream
}

async fn rest_of(mut stream: TcpStream) -> String {
    let mut rest = String::new();
    in_time("the end of the response", stream.read_to_string(&mut rest)).await.unwrap();
    rest
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_streamed_once_a_revocation_has_returned() {
    let served = Served::start().await;
    let operator = served.token("ben", Role::Operator);
    let cookie = || {
        let (value, _) =
            served.shared.http_server.sessions.begin(super::Credential::Code, ClientUser::Unknown);
        format!("cookie: macula-{}={value}", served.node.node_id().short())
    };
    let signed_out = cookie();
    for (reader, revoker, revocation) in [
        (&served.token("anna", Role::Viewer), &operator, "DELETE /v1/tokens?token=anna"),
        (&signed_out, &signed_out, "DELETE /v1/session"),
        (&cookie(), &operator, "DELETE /v1/console"),
    ] {
        let stream = begin(&served, "GET /v1/subscribe?pattern=door", reader, "subscribed").await;
        assert_eq!(served.status(revocation, &[revoker]).await, 200);
        served.node.publish("door", "secret").await.unwrap();
        assert!(!rest_of(stream).await.contains("secret"), "{revocation}");
    }
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_refused_if_its_token_is_revoked_before_the_body_arrives() {
    let served = Served::start().await;
    let body = r#"{"name":"again","role":"operator"}"#;
    let token = served.token("anna", Role::Operator);
    let headers = format!("{token}\r\nexpect: 100-continue\r\ncontent-length: {}", body.len());
    let mut stream = begin(&served, "POST /v1/tokens", &headers, "Continue\r\n\r\n").await;
    served.shared.http_server.tokens.revoke("anna").unwrap();
    stream.write_all(body.as_bytes()).await.unwrap();
    assert!(rest_of(stream).await.starts_with("HTTP/1.1 401"));
    assert!(served.shared.http_server.tokens.list().is_empty());
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_follows_the_configuration() {
    let served = Served::start().await;
    let http_server = &served.shared.http_server;
    let first = served.host();
    // Occupy the port, so that the first change fails.
    let taken = std::net::TcpListener::bind(reserve_addr()).unwrap();
    served.node.operator().set_config("admin.http", taken.local_addr().unwrap().port()).unwrap();
    assert!(http_server.change(&|| guarded_router(&served.shared), &served.node).await.is_err());
    assert_eq!(served.host(), first, "the old listener stays open");

    drop(taken);
    http_server.change(&|| guarded_router(&served.shared), &served.node).await.unwrap();
    assert_ne!(served.host(), first);
    served.node.operator().set_config("admin.http", "").unwrap();
    http_server.change(&|| guarded_router(&served.shared), &served.node).await.unwrap();
    let link = http_server.link(&|| guarded_router(&served.shared), &served.node, false).unwrap();
    assert!(link.temporary, "`macula_ctl console` opens a listener on demand");
    assert_eq!(served.status("GET /openapi.json", &[]).await, 200);
    let host = served.host();
    served.node.shutdown().await;
    let is_closed = async || TcpStream::connect(&host).await.err().ok_or("still open");
    wait_for("the listener to close", is_closed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn console_port_is_reopened_after_restart() {
    let place = tempfile::tempdir().unwrap();
    let start = async || {
        let node = Node::builder().listen("127.0.0.1:0").data_dir(place.path()).start().await.unwrap();
        let shared = Shared::new(&node, Control::new(CancellationToken::new(), |_| Ok(())));
        shared.http_server.start(&|| guarded_router(&shared), &node).unwrap();
        (node, shared)
    };
    let (node, shared) = start().await;
    assert_eq!(shared.http_server.url(&node), None);
    let link = shared.http_server.link(&|| guarded_router(&shared), &node, false).unwrap().url;
    let (cookie, _) = shared.http_server.sessions.begin(super::Credential::Code, ClientUser::Unknown);
    node.shutdown().await;
    // `Admin` does this as part of the shutdown.
    shared.http_server.close();
    let on_demand_port = link.split('/').nth(2).unwrap().parse::<SocketAddr>().unwrap().port();
    assert_eq!(shared.http_server.sessions.port(), Some(on_demand_port));
    // Another process could take the freed port before the restart, so save a reserved one instead.
    let port = reserve_port();
    shared.http_server.sessions.save_port(port);
    let host = &format!("127.0.0.1:{port}");

    let (node, shared) = start().await;
    assert_eq!(shared.http_server.url(&node), Some(format!("http://{host}")));
    let cookie = format!("cookie: macula-{}={cookie}", node.node_id().short());
    let stream = TcpStream::connect(host).await.unwrap();
    assert_eq!(ask(stream, host, "GET /v1/session", &[&cookie], &Value::Null).await.status, 200);
    shared.http_server.sign_out_all();
    assert_eq!((shared.http_server.url(&node), shared.http_server.sessions.port()), (None, None));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_follows_the_configuration() {
    let served = Served::start().await;
    let node = &served.node;
    let tls = &served.shared.http_server.tls;
    let read = |name: &str| std::fs::read(served.place.path().join(name)).unwrap();
    tls.config().unwrap();
    let first = read("https.pem");
    node.operator().set_config("admin.http_names", "macula.example.org").unwrap();
    tls.reload().unwrap();
    let second = read("https.pem");
    assert_ne!(first, second, "a new name regenerates the certificate");

    let chosen = served.place.path().join("chosen.pem");
    std::fs::write(&chosen, &first).unwrap();
    node.operator().set_config("admin.https_cert_file", chosen.display()).unwrap();
    tls.reload().unwrap();
    std::fs::write(&chosen, "half of").unwrap();
    assert!(tls.reload().is_err() && tls.reload().is_err(), "reloading fails until the file is fixed");
    assert!(tls.config().is_ok(), "the previous certificate stays in use");
    node.operator().set_config("admin.https_cert_file", "").unwrap();
    tls.reload().unwrap();
    assert_eq!(read("https.pem"), second);
    served.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_certificate_is_authorized_by_policy() {
    let served = Served::start().await;
    served.node.operator().mesh().create("home", Vec::new()).await.unwrap();
    // Generate the certificate, as the first HTTPS connection would.
    served.shared.http_server.tls.config().unwrap();
    let file = |name: &str| served.place.path().join(name);
    let mut known = RootCertStore::empty();
    known.add(CertificateDer::from_pem_file(file("https.pem")).unwrap()).unwrap();
    let chain = CertificateDer::pem_file_iter(file("mesh/node.pem")).unwrap();
    let chain: Vec<_> = chain.collect::<Result<_, _>>().unwrap();
    let key = PrivateKeyDer::from_pem_file(file("node.key")).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let client = client.with_root_certificates(known).with_client_auth_cert(chain, key).unwrap();
    let connector = TlsConnector::from(Arc::new(client));
    let status = async |headers: &[&str]| {
        let host = served.host();
        let stream = TcpStream::connect(&host).await.unwrap();
        let stream = connector.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap();
        ask(stream, &host, STATUS, headers, &Value::Null).await.status
    };
    assert_eq!(status(&[]).await, 403, "the node is authenticated but has no role");
    let policy = format!("[node.{}]\nadmin = \"viewer\"\n", served.node.node_id());
    served.node.operator().set_policy(Some(Policy::parse("policy.toml", &policy).unwrap()));
    assert_eq!(status(&[]).await, 200);
    assert_eq!(
        status(&["sec-fetch-site: cross-site"]).await,
        401,
        "cross-site requests ignore the certificate"
    );
    served.node.shutdown().await;
}
