use std::time::{Duration, Instant};

use super::*;

fn sample(rows: usize, published: f64, at: Instant) -> Sample {
    let status = serde_json::json!({
        "name": "edge", "id": "abcdefghijklmnop", "version": "1", "pid": 1, "uptime_s": 61, "listen": [], "advertise": [],
        "realms": [], "health": "healthy", "mesh": "joined", "members": rows, "connections": 2, "routing_contacts": 2,
        "subscriptions": 1, "registrations": 0, "tasks": [],
    });
    let row = |n| vec![("name", format!("node\u{1b}[2J{n}")), ("none", String::new()), ("zone", "eu".into())];
    Sample {
        status: serde_json::from_value(status).unwrap(),
        counts: [("published", published)].into(),
        at,
        view: View::Members,
        rows: (0..rows).map(row).collect(),
    }
}

fn texts(frame: &mut Frame, size: (usize, usize)) -> Vec<String> {
    frame.lines(size, 0).into_iter().map(|line| line.text).collect()
}

#[test]
fn it_fits_every_screen_and_scrolls() {
    let mut frame = Frame::default();
    let begun = Instant::now();
    assert_eq!(texts(&mut frame, (80, 24)), ["asking the node"]);
    frame.update(Ok(sample(100, 10.0, begun)));
    frame.update(Ok(sample(100, 50.0, begun + Duration::from_secs(2))));
    let shown = texts(&mut frame, (100, 24));
    assert_eq!(shown.len(), 24);
    assert!(shown[0].starts_with("edge  abcdefghij  healthy  up 1m 1s"), "{shown:#?}");
    assert!(shown[2].starts_with("messages 20/s out"), "{shown:#?}");
    assert_eq!((&*shown[4], &*shown[5]), ("NAME             ZONE", "node\\u{1b}[2J0   eu"));
    assert!(shown[23].starts_with("82 more below"), "{shown:#?}");
    frame.press(Key::Last);
    assert!(texts(&mut frame, (100, 24))[22].starts_with("node\\u{1b}[2J99"));
    for size in [(1, 1), (3, 2), (20, 5), (500, 200)] {
        let shown = texts(&mut frame, size);
        assert!(shown.len() <= size.1 && shown.iter().all(|line| line.chars().count() <= size.0), "{size:?}");
    }
}

#[test]
fn stale_sample_is_marked() {
    let mut frame = Frame::default();
    frame.update(Ok(sample(1, 0.0, Instant::now())));
    frame.update(Err("no node is running".into()));
    let shown = texts(&mut frame, (80, 24));
    assert!(shown.last().unwrap().starts_with("lost contact 0s ago: no node"), "{shown:#?}");
    frame.press(Key::PreviousView);
    assert_eq!(frame.view, View::Events);
    assert!(texts(&mut frame, (80, 24)).contains(&"none".into()), "the new view has no sample yet");
    assert_eq!(texts(&mut frame, (20, 24))[3], "[6 events]", "the active tab is visible on a narrow screen");
}
