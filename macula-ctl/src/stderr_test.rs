use std::io::Read;
use std::sync::mpsc;

use super::*;

#[test]
fn announcement_overtakes_held_output() {
    let (mut pipe, writer) = io::pipe().unwrap();
    let queue = Arc::new(Queue::default());
    queue.state.lock().is_held = true;
    queue.push(b"log\n");
    let served = queue.clone();
    thread::spawn(move || served.write_to(writer, drop));
    queue.push_front(b"ready\n");
    let mut text = [0; 10];
    pipe.read_exact(&mut text).unwrap();
    assert_eq!(&text, b"ready\nlog\n");
}

#[test]
fn overflow_is_dropped_and_counted_without_blocking() {
    const LINES: usize = 2_000;
    let (mut pipe, unread) = io::pipe().unwrap();
    let queue = Arc::new(Queue::default());
    let (report_dropped, reports) = mpsc::sync_channel(LINES);
    let served = queue.clone();
    thread::spawn(move || served.write_to(unread, |dropped| report_dropped.send(dropped).unwrap()));
    let mut line = [b'x'; 1_024];
    line[1_023] = b'\n';
    (0..LINES).for_each(|_| queue.push(&line));
    queue.flush(Duration::from_millis(1));
    let mut read = 0;
    let mut dropped = 0;
    while read + dropped < LINES {
        pipe.read_exact(&mut line).unwrap();
        read += 1;
        dropped += reports.try_iter().sum::<usize>();
    }
    assert!(dropped > 0 && read >= BYTES_MAX / line.len(), "{read} read, {dropped} dropped");
    queue.push(b"last");
    queue.flush(Duration::from_secs(60));
    pipe.read_exact(&mut line[..4]).unwrap();
    assert_eq!(&line[..4], b"last");
}
