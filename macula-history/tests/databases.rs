//! Exports a captured log to real databases, which are killed under traffic.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use macula::Node;
use macula::coordination::CapturedMessage;
use macula::pubsub::{PublicationTime, UnixMillis};
use macula_history::History;
use macula_testkit::wait_for_within;
use serde_json::Value;
use tokio::time::sleep;

/// A text that would break a line if it were not escaped.
const AWKWARD: &str = r#"{"a b,c=d\\":"x\"\\\nreadings,site=van,topic=a n=-1","time":1}"#;

struct Process(Child);

impl Process {
    fn start(command: &mut Command) -> Self {
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the database is installed"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

fn post(port: u16, path: &str) -> Option<String> {
    post_lines(port, path, "")
}

fn post_lines(port: u16, path: &str, lines: &str) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    write!(stream, "POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{lines}", lines.len()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some(answer.split_once("\r\n\r\n")?.1.to_owned())
}

async fn until<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    wait_for_within(Duration::from_secs(90), what, async || find().ok_or("not yet")).await
}

/// Appends readings, two per millisecond, during two crashes of the database. `stored` returns the time and number of each that it has.
async fn export_through_crashes(
    port: u16,
    start: impl Fn() -> Process,
    prepare: &str,
    stored: impl Fn() -> Option<Vec<(u64, u64)>>,
) -> (Node, tempfile::TempDir) {
    let mut database = start();
    until("the database starts", || post(port, prepare)).await;
    let directory = tempfile::tempdir().unwrap();
    let node = Node::builder().listen("127.0.0.1:0").data_dir(&directory).start().await.unwrap();
    node.operator()
        .set_config("history.export_url", format!("http://127.0.0.1:{port}/write?db=readings"))
        .unwrap();
    let log = node.log("readings").unwrap();
    let began = log.append("first").await.unwrap();
    let an_hour_ago = log.read(began).await.unwrap().entries[0].stamp.0 - 3_600_000;
    tokio::spawn(History::new(&node).run());

    let entry = |time_ms: u64, payload: String| {
        let mut message =
            CapturedMessage::new("sites.van.a".parse().unwrap(), node.node_id(), payload.into());
        message.time = Some(PublicationTime::uncertain(UnixMillis(time_ms)));
        message.to_entry()
    };
    let mut expected = BTreeSet::new();
    for round in 0..40 {
        let readings: Vec<_> = (round * 50..round * 50 + 50).map(|n| (an_hour_ago + n / 2, n)).collect();
        let mut entries: Vec<_> =
            readings.iter().map(|(at, n)| entry(*at, format!(r#"{{"n":{n},"kind":1}}"#))).collect();
        if round == 39 {
            // Another program has given a field another type.
            let foreign = format!("readings foreign=\"text\" {an_hour_ago}000000");
            until("the database takes a line", || {
                post_lines(port, "/write?db=readings", &foreign).filter(String::is_empty)
            })
            .await;
            entries.insert(0, entry(an_hour_ago + 5_000, r#"{"foreign":1}"#.into()));
            entries.insert(0, entry(an_hour_ago - 1, r#"{"kind":"text"}"#.into()));
            entries.insert(0, entry(an_hour_ago - 2, AWKWARD.into()));
        }
        log.append_all(entries).await.unwrap();
        expected.extend(readings);
        if round % 15 == 14 {
            drop(database);
            database = start();
        }
        // tidy: allow(sleep): paces the traffic, and waits for no condition
        sleep(Duration::from_millis(200)).await;
    }
    let expected: Vec<_> = expected.into_iter().collect();
    let mut found =
        until("all readings arrive", || stored().filter(|found| found.len() >= expected.len())).await;
    found.sort_unstable();
    assert_eq!(found, expected);
    (node, directory)
}

fn influxd(directory: &Path, port: u16) -> Process {
    let mut command = Command::new("influxd");
    command.args(["run", "-config", "/dev/null"]).env("INFLUXDB_REPORTING_DISABLED", "true");
    command
        .env("INFLUXDB_HTTP_BIND_ADDRESS", format!("127.0.0.1:{port}"))
        .env("INFLUXDB_BIND_ADDRESS", "127.0.0.1:0");
    for (name, folder) in [("META_DIR", "meta"), ("DATA_DIR", "data"), ("DATA_WAL_DIR", "wal")] {
        command.env(format!("INFLUXDB_{name}"), directory.join(folder));
    }
    Process::start(&mut command)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs influxd"]
async fn each_reading_arrives_once_with_its_time_needs_influxd() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let stored = || {
        let answer: Value =
            serde_json::from_str(&post(port, "/query?db=readings&epoch=ms&q=SELECT+n+FROM+readings")?)
                .ok()?;
        let rows = answer["results"][0]["series"][0]["values"].as_array()?;
        Some(rows.iter().map(|row| (row[0].as_u64().unwrap(), row[1].as_u64().unwrap())).collect())
    };
    let start = || influxd(directory.path(), port);
    let (node, _data) =
        export_through_crashes(port, start, "/query?q=CREATE+DATABASE+readings", stored).await;
    let is_reported =
        || format!("{:?}", node.operator().health()).contains("has refused 1 reading, ").then_some(());
    until("health reports the field of another type", is_reported).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs victoria-metrics"]
async fn each_reading_arrives_once_with_its_time_needs_victoria() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let start = || {
        let mut command = Command::new("victoria-metrics");
        command.arg(format!("-httpListenAddr=127.0.0.1:{port}")).arg("-dedup.minScrapeInterval=1ms");
        Process::start(command.arg("-storageDataPath").arg(directory.path()))
    };
    let stored = || {
        let mut found = Vec::new();
        for line in post(port, "/api/v1/export?match[]=readings_n")?.lines() {
            let series: Value = serde_json::from_str(line).ok()?;
            let [times, values] = ["timestamps", "values"].map(|name| series[name].as_array().unwrap());
            found.extend(times.iter().zip(values).map(|(at, n)| (at.as_u64().unwrap(), n.as_u64().unwrap())));
        }
        Some(found)
    };
    export_through_crashes(port, start, "/health", stored).await;
}
