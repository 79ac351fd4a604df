//! Inspection of a ClientHello before the connection's configuration is chosen.
//!
//! rustls ignores the extensions that request small records, so they are read here. They are not acknowledged,
//! which only means that the client may still send large records.

use std::io::{self, ErrorKind};

use rustls::crypto::CryptoProvider;
use rustls::server::{Accepted, Acceptor};
use rustls::sign::SigningKey;
use rustls::{SignatureAlgorithm, SignatureScheme};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::Stream;

/// Maximum size of a ClientHello, including the headers of its records.
const HELLO_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of bytes per read. Until rustls has processed the first record, it buffers only this much more
/// than a full one.
const READ_BYTES: usize = 2_048;

/// Extension types from RFC 6066 §4 and RFC 8449 §4.
const MAX_FRAGMENT_LENGTH: u16 = 1;
const RECORD_SIZE_LIMIT: u16 = 28;

const RSA_SCHEMES: [SignatureScheme; 6] = [
    SignatureScheme::RSA_PKCS1_SHA256,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA512,
];

/// A ClientHello that rustls has validated.
pub(super) struct Hello {
    pub(super) accepted: Accepted,
    /// Maximum size of the data in a record, if the client requested one.
    pub(super) record_bytes_max: Option<usize>,
}

impl Hello {
    /// Reads a ClientHello. If it is invalid, the client is sent an alert.
    pub(super) async fn read(stream: &mut impl Stream) -> io::Result<Self> {
        let mut acceptor = Acceptor::default();
        let mut received = Vec::with_capacity(READ_BYTES);
        while received.len() < HELLO_BYTES_MAX {
            let start = received.len();
            if (&mut *stream).take(READ_BYTES as u64).read_buf(&mut received).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let mut unread = &received[start..];
            while !unread.is_empty() {
                if acceptor.read_tls(&mut unread)? == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
            let (error, mut alert) = match acceptor.accept() {
                Ok(Some(accepted)) => {
                    return Ok(Self { accepted, record_bytes_max: record_bytes_max(&received) });
                }
                Ok(None) => continue,
                Err(rejection) => rejection,
            };
            let mut alert_bytes = Vec::new();
            alert.write_all(&mut alert_bytes)?;
            let _ = stream.write_all(&alert_bytes).await;
            return Err(io::Error::new(ErrorKind::InvalidData, error));
        }
        Err(io::Error::new(ErrorKind::InvalidData, "the ClientHello is too large"))
    }

    /// Returns whether the client cannot use a certificate for `key`, but can use one for an RSA key.
    pub(super) fn needs_rsa(&self, key: &dyn SigningKey, provider: &CryptoProvider) -> bool {
        let hello = self.accepted.client_hello();
        let has_suite_for = |algorithm: SignatureAlgorithm| {
            provider.cipher_suites.iter().any(|suite| {
                suite.usable_for_signature_algorithm(algorithm)
                    && hello.cipher_suites().contains(&suite.suite())
            })
        };
        let schemes = hello.signature_schemes();
        let accepts_key = has_suite_for(key.algorithm()) && key.choose_scheme(schemes).is_some();
        !accepts_key
            && has_suite_for(SignatureAlgorithm::RSA)
            && RSA_SCHEMES.iter().any(|scheme| schemes.contains(scheme))
    }
}

/// Returns the smallest limit that the ClientHello in `records` requests. Invalid values are ignored.
fn record_bytes_max(records: &[u8]) -> Option<usize> {
    // The message may span several records, each with a type, a version and a length (RFC 8446 §5.1).
    let mut records = Reader(records);
    let mut message = Vec::new();
    while let Some(fragment) = records.take(3).and_then(|_| records.vector(2)) {
        message.extend_from_slice(fragment);
    }

    let mut message = Reader(&message);
    let _message_type = message.take(1)?;
    let mut hello = Reader(message.vector(3)?);
    let _version_and_random = hello.take(34)?;
    let _session_id = hello.vector(1)?;
    let _cipher_suites = hello.vector(2)?;
    let _compression_methods = hello.vector(1)?;
    let mut extensions = Reader(hello.vector(2)?);

    let mut limits = Vec::new();
    while let Some(&[high, low]) = extensions.take(2) {
        match (u16::from_be_bytes([high, low]), extensions.vector(2)?) {
            (MAX_FRAGMENT_LENGTH, &[code @ 1..=4]) => limits.push(256_usize << code),
            // In TLS 1.3, this limit includes one byte for the content type.
            (RECORD_SIZE_LIMIT, &[high, low]) => {
                let limit = usize::from(u16::from_be_bytes([high, low]));
                limits.extend((limit >= 64).then(|| limit - 1));
            }
            _ => {}
        }
    }
    limits.into_iter().min()
}

/// A cursor over TLS-encoded data.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads a field that starts with a length of `length_bytes` bytes (RFC 8446 §3.4).
    fn vector(&mut self, length_bytes: usize) -> Option<&'a [u8]> {
        let length =
            self.take(length_bytes)?.iter().fold(0_usize, |length, byte| (length << 8) | usize::from(*byte));
        self.take(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vector(content: &[u8]) -> Vec<u8> {
        [&u16::try_from(content.len()).unwrap().to_be_bytes()[..], content].concat()
    }

    /// Builds a TLS 1.2 ClientHello for ECDHE-RSA-AES128-GCM-SHA256, in records of `fragment_bytes`.
    fn records(extensions: &[u8], fragment_bytes: usize) -> Vec<u8> {
        let signature_algorithms: &[u8] = &[0, 13, 0, 4, 0, 2, 4, 1];
        let extensions = vector(&[signature_algorithms, extensions].concat());
        let body = [vec![3, 3], vec![7; 32], vec![0, 0, 2, 0xc0, 0x2f, 1, 0], extensions].concat();
        let message = [vec![1, 0], vector(&body)].concat();
        message
            .chunks(fragment_bytes)
            .flat_map(|fragment| [vec![0x16, 3, 1], vector(fragment)].concat())
            .collect()
    }

    /// Reads `bytes` from a stream that delivers a few at a time.
    async fn read(bytes: Vec<u8>) -> io::Result<Hello> {
        let (mut client, mut server) = tokio::io::duplex(3);
        tokio::spawn(async move { client.write_all(&bytes).await });
        Hello::read(&mut server).await
    }

    #[tokio::test]
    async fn both_extensions_limit_the_record_size() {
        for (extensions, expected) in [
            (vec![], None),
            (vec![0, 1, 0, 1, 1], Some(512)),
            (vec![0, 1, 0, 1, 4], Some(4_096)),
            (vec![0, 1, 0, 1, 200], None),
            (vec![0, 28, 0, 2, 4, 1], Some(1_024)),
            (vec![0, 28, 0, 2, 0, 0], None),
            (vec![0, 28, 0, 2, 4, 1, 0, 1, 0, 1, 1], Some(512)),
        ] {
            for fragment_bytes in [10, 1_000] {
                let hello = read(records(&extensions, fragment_bytes)).await.unwrap();
                assert_eq!(hello.record_bytes_max, expected, "{extensions:?} in {fragment_bytes}");
            }
        }
    }

    #[tokio::test]
    async fn hello_of_several_full_records_is_accepted() {
        // A padding extension, as large as the `certificate_authorities` of a client with many CAs.
        let extensions = [vec![0, 21], vector(&[0; 40_000]), vec![0, 1, 0, 1, 1]].concat();
        let bytes = records(&extensions, 16_384);
        let (mut client, mut server) = tokio::io::duplex(bytes.len());
        client.write_all(&bytes).await.unwrap();
        assert_eq!(Hello::read(&mut server).await.unwrap().record_bytes_max, Some(512));
    }

    #[tokio::test]
    async fn truncated_hello_is_an_error() {
        let mut bytes = records(&[], 1_000);
        bytes.pop();
        assert_eq!(read(bytes).await.err().map(|error| error.kind()), Some(ErrorKind::UnexpectedEof));
    }
}
