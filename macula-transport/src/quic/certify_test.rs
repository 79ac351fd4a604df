//! Tests of access control and limits on certificate connections.

use std::collections::HashMap;

use macula_proto::{SecretKey, Signer as _, UnixMillis};
use parking_lot::Mutex;

use super::*;
use crate::quic::testing::*;
use crate::{Authority, Claims, Target, Transport as _};

const TIMEOUT: Duration = Duration::from_secs(10);
const UNTIL: UnixMillis = UnixMillis(4_000_000_000_000);

/// An issuer that echoes each request and records the applicant.
struct EchoIssuer {
    authority: Authority,
    tickets: HashMap<NodeId, Result<(), Refusal>>,
    asked: Arc<Mutex<Vec<Applicant>>>,
}

impl Issuer for EchoIssuer {
    fn authorities(&self) -> Vec<CertificateDer<'static>> {
        vec![self.authority.certificate().clone()]
    }

    fn admits(&self, key: NodeId) -> Result<(), Refusal> {
        self.tickets.get(&key).cloned().unwrap_or(Err(Refusal::UnknownAuthority))
    }

    fn answer(&self, applicant: Applicant, request: Frame) -> Pin<Box<dyn Future<Output = Frame> + Send>> {
        self.asked.lock().push(applicant);
        Box::pin(async { request })
    }
}

/// Starts an issuing node that knows `tickets`, and returns it with its list of applicants.
fn issuer(
    authority: &Authority,
    trust: Trust,
    tickets: &[(&Identity, Result<(), Refusal>)],
) -> (Node, Arc<Mutex<Vec<Applicant>>>) {
    let mut config = config();
    config.trust = trust;
    let node = start(config);
    let asked = Arc::default();
    let tickets = tickets.iter().map(|(ticket, word)| (ticket.id(), word.clone())).collect();
    let echo = EchoIssuer { authority: authority.clone(), tickets, asked: Arc::clone(&asked) };
    node.transport.set_issuer(Some(Arc::new(echo))).unwrap();
    (node, asked)
}

fn trust_in(authority: &Authority) -> Trust {
    Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() }
}

fn certified(authority: &Authority, until: UnixMillis) -> Identity {
    let secret = SecretKey::generate(&mut rand::rng());
    let claims = Claims { roles: vec!["sensor".into()], ..Claims::default() };
    let certificate = authority.certify(&secret.public_key(), &claims, UnixMillis(0), until).unwrap();
    Identity::with_chain(secret, vec![certificate]).unwrap()
}

async fn ask(node: &Node, shown: &Identity) -> Result<u32, TransportError> {
    let answer = ask_issuer(shown, node.id(), &[node.addr()], |_, _| Some(numbered(7, 5_000)), TIMEOUT).await;
    answer.map(|answer| number_of(&answer))
}

fn refusal(asked: Result<u32, TransportError>) -> Refusal {
    match asked {
        Err(TransportError::Refused { refusal, .. }) => refusal,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn valid_ticket_is_answered_and_invalid_tickets_are_refused() {
    let authority = Authority::generate("home");
    let [good, late, used, foreign] = std::array::from_fn(|_| Identity::generate());
    let tickets = [(&good, Ok(())), (&late, Err(Refusal::Expired)), (&used, Err(Refusal::Revoked))];
    for trust in [Trust::Open, trust_in(&authority)] {
        let (node, asked) = issuer(&authority, trust, &tickets);
        let mut binding = [0; 32];
        let request = |bound: &[u8; 32], shown: &[CertificateDer<'_>]| {
            assert_eq!(shown, node.transport.identity().chain());
            binding = *bound;
            Some(numbered(7, 5_000))
        };
        let answer = ask_issuer(&good, node.id(), &[node.addr()], request, TIMEOUT).await.unwrap();
        assert_eq!(number_of(&answer), 7);
        let applicant = asked.lock().remove(0);
        assert_eq!((applicant.key, applicant.certified, applicant.binding), (good.id(), None, binding));
        for (shown, why) in
            [(&late, Refusal::Expired), (&used, Refusal::Revoked), (&foreign, Refusal::UnknownAuthority)]
        {
            assert_eq!(refusal(ask(&node, shown).await), why);
            assert_eq!(node.transport.metrics().refusals(&why), 1);
        }
        assert!(asked.lock().is_empty() && node.transport.peers().is_empty());
    }
}

#[tokio::test]
async fn expired_certificate_permits_only_renewal() {
    let authority = Authority::generate("home");
    let current = certified(&authority, UNTIL);
    let late = certified(&authority, UnixMillis(1_000_000));
    for trust in [Trust::Open, trust_in(&authority)] {
        let is_closed = matches!(trust, Trust::Authority { .. });
        let (node, asked) = issuer(&authority, trust, &[]);
        for shown in [&current, &late] {
            assert_eq!(ask(&node, shown).await.unwrap(), 7);
            let said = asked.lock().remove(0).certified.unwrap();
            assert_eq!((said.id, said.is_expired), (shown.id(), shown.id() == late.id()));
            assert_eq!(said.claims.roles, ["sensor"]);
        }
        // Offering both protocols does not bypass the normal certificate check.
        let mut config = config_of(late.clone());
        config.alpn.push(ALPN.into());
        let connected = start(config).transport.connect(Target::Addr(node.addr())).await;
        assert_eq!(connected.is_err(), is_closed);

        node.transport.revoke([(late.id(), UnixMillis(0))].into());
        assert_eq!(refusal(ask(&node, &late).await), Refusal::Revoked);
        assert_eq!(ask(&node, &current).await.unwrap(), 7);
    }
}

#[tokio::test]
async fn wrong_or_disabled_issuer_is_an_error() {
    let authority = Authority::generate("home");
    let ticket = Identity::generate();
    let (node, _) = issuer(&authority, Trust::Open, &[(&ticket, Ok(()))]);
    let other = Identity::generate().id();
    let found = ask_issuer(&ticket, other, &[node.addr()], |_, _| Some(numbered(7, 0)), TIMEOUT).await;
    assert!(matches!(found, Err(TransportError::WrongPeer { found, .. }) if found == node.id()), "{found:?}");
    node.transport.set_issuer(None).unwrap();
    assert_eq!(refusal(ask(&node, &ticket).await), Refusal::Version);
}

#[tokio::test]
async fn malformed_request_closes_connection() {
    let authority = Authority::generate("home");
    let ticket = Identity::generate();
    let (node, asked) = issuer(&authority, Trust::Open, &[(&ticket, Ok(()))]);
    let transport = applicant_transport(&ticket, &[node.addr()]).unwrap();
    let connect = || Attempt::new(&transport.inner, Some(node.id())).race(vec![node.addr()]);
    let too_long = numbered(1, REQUEST_BYTES_MAX).to_bytes().to_vec();
    let two = [numbered(1, 0).to_bytes(), numbered(2, 0).to_bytes()].concat();
    for (drops, request) in (1..).zip([too_long, two, b"garbage".to_vec(), Vec::new()]) {
        let (connection, _) = connect().await.unwrap();
        let _ = connection.send_datagram(numbered(3, 0).to_bytes());
        let (mut tx, _rx) = connection.open_bi().await.unwrap();
        // The issuer may stop reading before the end.
        let _ = tx.write_all(&request).await;
        let _ = tx.finish();
        let end = CloseReason::of(&connection.closed().await);
        assert_eq!((end, node.transport.metrics().drops(Dropped::BadFrame)), (CloseReason::Protocol, drops));
    }
    assert!(asked.lock().is_empty());
    assert!(node.stop().await.is_empty(), "the handler saw no events");
}

#[tokio::test]
async fn silent_applicant_times_out() {
    let authority = Authority::generate("home");
    let ticket = Identity::generate();
    let mut config = config();
    config.handshake_timeout = Duration::from_millis(300);
    let node = start(config);
    let echo = EchoIssuer { authority, tickets: [(ticket.id(), Ok(()))].into(), asked: Arc::default() };
    node.transport.set_issuer(Some(Arc::new(echo))).unwrap();
    let transport = applicant_transport(&ticket, &[node.addr()]).unwrap();
    let (connection, _) =
        Attempt::new(&transport.inner, Some(node.id())).race(vec![node.addr()]).await.unwrap();
    let ended = timeout(TIMEOUT, connection.closed()).await;
    assert!(ended.is_ok(), "the issuer did not time out");
}

#[cfg(feature = "tunnel")]
#[tokio::test]
async fn applicant_without_udp_reaches_the_issuer_through_a_proxy() {
    use crate::websocket::testing::{MockProxy, SERVER, listen, without_udp};

    let authority = Authority::generate("home");
    let ticket = Identity::generate();
    let node = start(without_udp());
    let tickets = HashMap::from([(ticket.id(), Ok(()))]);
    node.transport
        .set_issuer(Some(Arc::new(EchoIssuer { authority, tickets, asked: Arc::default() })))
        .unwrap();
    let proxy = MockProxy::start(listen(&node.transport)).await;

    let mut config = applicant_config(&ticket, "10.0.0.3:0".parse().unwrap());
    config.memory_udp = Some(crate::MemoryUdp::default());
    config.tunnel_connector = Some(proxy.connector());
    let applicant = QuicTransport::bind(config, Arc::new(AddressBook::new(1))).unwrap();
    let addrs = [SERVER];
    let connected = timeout(TIMEOUT, connect_to_issuer(&applicant.inner, node.id(), &addrs, &mut None)).await;
    let (connection, _) = connected.unwrap().unwrap();
    let answer = exchange(&connection, |_, _| Some(numbered(7, 5_000))).await.unwrap();
    assert_eq!(number_of(&answer), 7);
}

/// Starts an issuer with `identity` that gives `verdict` on `ticket`, and a member that is connected to it.
async fn issuer_with_introducer(
    identity: &Identity,
    ticket: &Identity,
    verdict: Result<(), Refusal>,
    change_introducer: impl FnOnce(&mut QuicConfig),
) -> (Node, Node) {
    let mut issuer_config = config_of(identity.clone());
    issuer_config.capabilities = Capabilities::CURRENT;
    let node = start(issuer_config);
    let tickets = HashMap::from([(ticket.id(), verdict)]);
    let echo = EchoIssuer { authority: Authority::generate("home"), tickets, asked: Arc::default() };
    node.transport.set_issuer(Some(Arc::new(echo))).unwrap();
    let mut introducer_config = config();
    introducer_config.capabilities = Capabilities::CURRENT;
    change_introducer(&mut introducer_config);
    let introducer = start(introducer_config);
    introducer.transport.connect(Target::Addr(node.addr())).await.unwrap();
    (node, introducer)
}

#[tokio::test]
async fn refusing_or_idle_introducer_does_not_exclude_the_others() {
    let identity = Identity::generate();
    let ticket = Identity::generate();
    let (_first, refusing) = issuer_with_introducer(&identity, &ticket, Err(Refusal::Revoked), |_| {}).await;
    let no_relay = |config: &mut QuicConfig| config.relay.is_enabled = false;
    let (_second, idle) = issuer_with_introducer(&identity, &ticket, Ok(()), no_relay).await;
    let (_third, honest) = issuer_with_introducer(&identity, &ticket, Ok(()), |_| {}).await;
    let addrs = [refusing.addr(), idle.addr(), honest.addr()];
    let answer = ask_issuer(&ticket, identity.id(), &addrs, |_, _| Some(numbered(7, 0)), TIMEOUT).await;
    assert_eq!(number_of(&answer.unwrap()), 7);

    let answer = ask_issuer(&ticket, identity.id(), &addrs[..1], |_, _| Some(numbered(7, 0)), TIMEOUT).await;
    assert!(matches!(answer, Err(TransportError::RefusalReported { refusal: Refusal::Revoked, .. })));
}
