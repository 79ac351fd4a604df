//! Handshakes with servers whose certificates come from `samples/make.sh`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula::config::tls_files::{authorities, certificates, certified_key, private_key};
use proptest::prelude::*;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

const HOST: &str = "broker.example";

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/client_tls/samples").join(name)
}

fn chain(name: &str) -> Vec<CertificateDer<'static>> {
    certificates(&sample(&format!("{name}.pem"))).unwrap()
}

fn trusting(name: &str) -> Arc<ClientConfig> {
    config(&authorities(&sample(&format!("{name}.pem"))).unwrap()).unwrap()
}

#[derive(Clone, Copy)]
struct Server {
    certificate: &'static str,
    key: &'static str,
    version: &'static SupportedProtocolVersion,
    client_ca: Option<&'static str>,
}

impl Server {
    /// Creates a TLS 1.3 server. The first word of a sample's name is its key.
    fn new(certificate: &'static str) -> Self {
        Self { certificate, key: certificate.split('-').next().unwrap(), version: &TLS13, client_ca: None }
    }

    fn acceptor(self) -> TlsAcceptor {
        let provider = Arc::new(default_provider());
        let clients = self.client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
            let roots = root_store(&chain(ca)).unwrap();
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build().unwrap()
        });
        let key = private_key(&sample(&format!("{}.key", self.key))).unwrap();
        let own = SingleCertAndKey::from(CertifiedKey::new(chain(self.certificate), key));
        let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[self.version]);
        Arc::new(config.unwrap().with_client_cert_verifier(clients).with_cert_resolver(Arc::new(own))).into()
    }

    /// Connects to this server as `host`, and reads one byte.
    async fn connect(self, client: Arc<ClientConfig>, host: &'static str) -> Result<(), String> {
        let (near, far) = duplex(1 << 16);
        let serving = async {
            let mut stream = self.acceptor().accept(far).await?;
            stream.write_all(b"x").await?;
            stream.flush().await?;
            io::Result::Ok(stream)
        };
        let connecting = async {
            let stream = TlsConnector::from(client).connect(host.try_into().unwrap(), near).await;
            let mut stream = stream.map_err(|error| failure(&error))?;
            stream.read_u8().await.map(drop).map_err(|error| describe(&error))
        };
        tokio::join!(serving, connecting).1
    }
}

#[track_caller]
fn assert_fails(outcome: Result<(), String>, expected: &str) {
    let error = outcome.unwrap_err();
    assert!(error.contains(expected), "expected `{expected}` in: {error}");
}

#[tokio::test]
async fn home_made_certificates_are_trusted_by_their_key_or_their_ca() {
    for version in [&TLS12, &TLS13] {
        for name in ["rsa-v1", "rsa-v3", "rsa-self-signed", "ec-v1", "ec-v3", "ec-self-signed"] {
            let server = Server { version, ..Server::new(name) };
            assert_eq!(server.connect(trusting(name), "any.example").await, Ok(()), "{name}");
            let by_ca = server.connect(trusting("ca"), "Broker.example").await;
            assert_eq!(by_ca.is_ok(), !name.ends_with("self-signed"), "{name}: {by_ca:?}");
        }
    }
    Server::new("ec-address").connect(trusting("ca-other-key"), "192.0.2.1").await.unwrap();
    Server::new("ec-alt-name").connect(trusting("ca"), "other.example").await.unwrap();
}

#[tokio::test]
async fn server_must_hold_the_key_of_its_certificate() {
    for version in [&TLS12, &TLS13] {
        for trusted in ["ec-v1", "ca"] {
            let server = Server { version, key: "rsa", ..Server::new("ec-v1") };
            assert_fails(server.connect(trusting(trusted), HOST).await, "signature does not match");
        }
    }
}

#[tokio::test]
async fn refusals_name_the_flaw_and_pinning_overrides_them() {
    for (name, trusted, host, expected) in [
        ("ec-v1", "ca", "b.example", "is for `broker.example`, not for `b.example`"),
        ("ec-alt-name", "ca", HOST, "is for `other.example`, `192.0.2.1`, not for `broker.example`"),
        ("ec-v1", "ca-other-key", HOST, "neither a key nor an issuer"),
        ("ec-v3", "rsa-self-signed", HOST, "neither a key nor an issuer"),
        ("ec-v1", "ca-constrained", HOST, "X.509 version 1"),
        ("ec-v3", "ca-constrained", HOST, "has no subjectAltName"),
        ("ec-v1", "ca-false", HOST, "X.509 version 1"),
        ("ec-client", "ca", HOST, "not meant for servers"),
        ("ec-critical", "ca", HOST, "unknown critical extension"),
        ("ec-sha1", "ca", HOST, "unsupported algorithm"),
        ("ec-self-signed", "ca", HOST, "is a CA certificate"),
    ] {
        assert_fails(Server::new(name).connect(trusting(trusted), host).await, expected);
        assert_eq!(Server::new(name).connect(trusting(name), host).await, Ok(()), "{name}");
    }
}

#[tokio::test]
async fn system_cas_need_a_subject_alt_name() {
    let client = config_with_roots(chain("ca")).unwrap();
    Server::new("ec-alt-name").connect(client.clone(), "other.example").await.unwrap();
    assert_fails(Server::new("ec-v1").connect(client.clone(), HOST).await, "X.509 version 1");
    assert_fails(Server::new("ec-v3").connect(client, HOST).await, "has no subjectAltName");
}

fn verify(shown: &CertificateDer<'_>, unix_seconds: u64) -> Result<(), String> {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds));
    let verifier = Verifier::new(&chain("ca")).unwrap();
    let verified = verifier.verify_server_cert(shown, &[], &HOST.try_into().unwrap(), &[], now);
    verified.map(drop).map_err(|error| failure(&io::Error::other(error)))
}

#[test]
fn dates_are_checked() {
    for name in ["ec-v1", "ec-v3", "ec-alt-name"] {
        assert_fails(verify(&chain(name)[0], 0), "is not valid until 20");
        assert_fails(verify(&chain(name)[0], 10_000_000_000), "expired at 21");
    }
}

#[tokio::test]
async fn missing_and_refused_client_certificates_are_explained() {
    let mut certified = Arc::unwrap_or_clone(trusting("ca"));
    let own = certified_key(&sample("ec-client.pem"), &sample("ec.key")).unwrap();
    certified.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(own));
    let certified = Arc::new(certified);
    for version in [&TLS12, &TLS13] {
        let server = Server { version, client_ca: Some("ca"), ..Server::new("rsa-v1") };
        server.connect(certified.clone(), HOST).await.unwrap();
        assert_fails(server.connect(trusting("ca"), HOST).await, "requires a client certificate");
        let server = Server { client_ca: Some("rsa-self-signed"), ..server };
        assert_fails(server.connect(certified.clone(), HOST).await, "does not trust the CA");
    }
}

#[tokio::test]
async fn servers_without_current_tls_are_explained() {
    let tls10_hello = [b"\x16\x03\x01\0\x2a\x02\0\0\x26\x03\x01", &[7; 32][..], b"\0\0\x2f\0"].concat();
    for (answer, expected) in [
        (&b""[..], "closed the connection: check the port"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "answer is not TLS"),
        (b"\x15\x03\x01\0\x02\x02\x46", "neither TLS 1.2 nor TLS 1.3"),
        (&tls10_hello, "neither TLS 1.2 nor TLS 1.3"),
        (b"\x15\x03\x03\0\x02\x02\x50", "TLS alert 80"),
    ] {
        let (near, mut far) = duplex(1 << 16);
        far.write_all(answer).await.unwrap();
        far.shutdown().await.unwrap();
        let connected = TlsConnector::from(trusting("ca")).connect(HOST.try_into().unwrap(), near).await;
        assert_fails(connected.map(drop).map_err(|error| failure(&error)), expected);
    }
}

proptest! {
    #[test]
    fn damaged_certificates_are_refused(index in 4..500_usize, bits in 1..=u8::MAX) {
        let mut der = chain("rsa-v3")[0].to_vec();
        der[index] ^= bits;
        prop_assert!(verify(&der.into(), 3_000_000_000).is_err());
    }
}
