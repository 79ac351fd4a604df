use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use super::*;

/// Accepts `count` empty exports, and then closes the port.
fn collector(listener: TcpListener, count: usize) -> JoinHandle<()> {
    thread::spawn(move || {
        for stream in listener.incoming().take(count) {
            let mut stream = stream.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(&[10, 0]) {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                request.extend(byte);
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
        }
    })
}

#[test]
fn collector_outage_is_logged_once() {
    let [listener, next] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [addr, next_addr] = [&listener, &next].map(|listener| listener.local_addr().unwrap());
    let client = Collector::default();
    // The body is an empty export.
    let send = |addr| {
        client.send(&Request::post(format!("http://{addr}/v1/traces")).body(vec![10, 0].into()).unwrap())
    };
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
    tracing::subscriber::with_default(lines, || {
        let collected = collector(listener, 1);
        assert!(send(addr).is_ok());
        collected.join().unwrap();
        (0..3).for_each(|_| assert!(send(addr).is_err()));
        let collected = collector(next, 2);
        (0..2).for_each(|_| assert!(send(next_addr).is_ok()));
        collected.join().unwrap();
    });
    let logged = std::fs::read_to_string(log.path()).unwrap();
    let lines: Vec<_> = logged.lines().collect();
    assert!(
        matches!(&lines[..], [lost, back] if lost.contains("cannot send traces") && back.contains("sent again")),
        "{logged}"
    );
}

#[test]
fn invalid_endpoint_is_rejected() {
    for endpoint in ["127.0.0.1:4318", "https://127.0.0.1", "http://", "http://a:b@127.0.0.1"] {
        let error = Exporter::new(endpoint, "test").unwrap_err().to_string();
        assert!(!error.contains("a:b"), "{error}");
    }
    assert_eq!(status_of(b"HTTP/1.1 503 Busy\r\n\r\n"), Some(503));
    assert_eq!(status_of(b"SSH-2.0\r\n"), None);
}
