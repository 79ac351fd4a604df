use std::future::poll_fn;

use super::*;

fn socket() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

fn packet(destination: SocketAddr, contents: &[u8]) -> Transmit<'_> {
    Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None }
}

#[tokio::test]
async fn bursts_of_any_size_are_received() {
    let from = Port::open(socket()).unwrap();
    let to = Port::open(socket()).unwrap();
    let addr = to.local_addr().unwrap();
    let mut read = 0;
    for burst in [1, 3, 1, 40, 1, 33, 32] {
        (0..burst).for_each(|_| from.try_send(&packet(addr, &[7; 100])).unwrap());
        read += burst;
        while read > 0 {
            let mut content = vec![[0u8; 2_000]; 32];
            let mut buffers: Vec<_> = content.iter_mut().map(|bytes| IoSliceMut::new(bytes)).collect();
            let mut metas = vec![RecvMeta::default(); 32];
            let count = poll_fn(|cx| to.poll_recv(cx, &mut buffers, &mut metas)).await.unwrap();
            read -= metas[..count].iter().map(|meta| meta.len / 100).sum::<usize>();
        }
    }
}

/// Loopback sends never block, so this test sets the flag directly.
#[tokio::test]
async fn blocked_sender_is_woken_when_writable() {
    let port = Port::open(socket()).unwrap();
    port.is_full.store(true, Relaxed);
    let mut room = WritePoller { port: port.clone(), waiting: None };
    poll_fn(|cx| Pin::new(&mut room).poll_writable(cx)).await.unwrap();
    assert!(!port.is_full.load(Relaxed) && room.waiting.is_none());
}
