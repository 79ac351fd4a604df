use tokio::io::duplex;
use tokio::time::sleep;

use super::*;

/// Pipes one byte after each pause to a service that has ended its `response`. Returns whether that succeeds, and the
/// length of the upload if the service sees its end.
async fn pipe(
    response: &'static [u8],
    pauses_ms: &'static [u64],
    is_confirmed: bool,
) -> (bool, Option<usize>) {
    let (near, mut node) = duplex(64);
    let node = tokio::spawn(async move {
        if !response.is_empty() {
            node.write_all(&record(response)).await.unwrap();
        }
        node.write_all(&record(&[])).await.unwrap();
        let mut received = Vec::new();
        decode(&mut node, &mut received).await.ok().filter(|()| is_confirmed)?;
        node.write_all(&record(&[])).await.unwrap();
        Some(received.len())
    });
    let (mut producer, mut input) = duplex(64);
    tokio::spawn(async move {
        for pause in pauses_ms {
            // tidy: allow(sleep): time is paused
            sleep(Duration::from_millis(*pause)).await;
            let _ = producer.write_all(b"x").await;
        }
    });
    let (from_node, to_node) = split(near);
    let tunnel = Tunnel::new(Box::new(from_node), Box::new(to_node), true);
    let is_ok = tunnel.connect_pipes(&mut input, &mut sink(), false).await.is_ok();
    (is_ok, node.await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn an_upload_succeeds_only_if_it_is_complete_and_confirmed() {
    assert_eq!(pipe(b"", &[20_000, 50_000], true).await, (true, Some(2)));
    assert_eq!(pipe(b"ready", &[100, 20_000], true).await, (true, Some(2)));
    assert_eq!(pipe(b"", &[100], false).await, (false, None));
    assert_eq!(pipe(b"", &[100, 100_000], true).await, (false, None));
}

#[tokio::test(start_paused = true)]
async fn a_response_ends_a_session_whose_input_stays_open() {
    assert_eq!(pipe(b"bye", &[2_000], true).await, (true, None));
}
