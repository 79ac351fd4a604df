use std::collections::BTreeSet;

use macula::Node;
use macula::coordination::CapturedMessage;
use macula_testkit::wait_until_within;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::*;

/// A database that keeps its lines in memory, and refuses a whole request if one has the field `bad`.
#[derive(Clone, Default)]
struct Mock {
    lines: Arc<Mutex<Vec<String>>>,
    /// The answer to every request.
    fixed: Arc<Mutex<Option<(u16, &'static str)>>>,
    /// The answer to the next request.
    once: Arc<Mutex<Option<(u16, &'static str)>>>,
}

impl Mock {
    async fn serve(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            connections.spawn(self.clone().answer(BufReader::new(listener.accept().await.unwrap().0)));
        }
    }

    async fn answer(self, mut stream: BufReader<TcpStream>) -> Option<()> {
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|read| *read > 0)?;
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "))?;
            let mut body = vec![0; length.parse().ok()?];
            stream.read_exact(&mut body).await.ok()?;
            let body = String::from_utf8(body).unwrap();
            let fixed = self.once.lock().take().or(*self.fixed.lock());
            let (status, text) =
                fixed.unwrap_or_else(|| if body.contains(" bad=") { (400, "wrong type") } else { (204, "") });
            if status == 204 {
                self.lines
                    .lock()
                    .extend(body.lines().filter(|line| line.starts_with("readings")).map(str::to_owned));
            }
            let answer = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{text}", text.len());
            stream.write_all(answer.as_bytes()).await.ok()?;
        }
    }

    fn distinct(&self) -> usize {
        self.lines.lock().iter().collect::<BTreeSet<_>>().len()
    }
}

struct Rig {
    node: Node,
    directory: tempfile::TempDir,
    address: std::net::SocketAddr,
    mock: Mock,
    server: JoinSet<()>,
    status: Arc<Mutex<ExportStatus>>,
}

impl Rig {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::builder().listen("127.0.0.1:0").data_dir(&directory).start().await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mock = Mock::default();
        let mut server = JoinSet::new();
        server.spawn(mock.clone().serve(listener));
        Self { node, directory, address, mock, server, status: Arc::default() }
    }

    /// Appends readings that all have the same topic and time.
    async fn append(&self, payloads: &[&'static str]) {
        let entry = |payload: &&'static str| {
            let mut message =
                CapturedMessage::new("sites.van.a".parse().unwrap(), self.node.node_id(), (*payload).into());
            message.time =
                Some(macula_proto::PublicationTime::uncertain(macula_proto::UnixMillis(1_760_000_000_000)));
            message.to_entry()
        };
        self.node.log("readings").unwrap().append_all(payloads.iter().map(entry).collect()).await.unwrap();
    }

    fn export(&self) -> JoinSet<()> {
        let export = self.unstarted_export();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let saved = export.load().await;
            export.run(saved).await;
        });
        task
    }

    fn unstarted_export(&self) -> Export {
        let settings = Settings {
            url: format!("http://{}/write", self.address),
            log: "readings".into(),
            prefix: "sites".into(),
            credentials_file: None,
            certificate_file: None,
        };
        let log = self.node.log("readings").unwrap();
        Export {
            log,
            settings,
            path: Some(self.path()),
            status: self.status.clone(),
            metrics: ExportMetrics::default(),
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join(crate::progress::FILE_NAME)
    }
}

async fn until(condition: impl FnMut() -> bool) {
    wait_until_within(Duration::from_mins(1), "the export reaches the expected state", condition).await;
}

#[tokio::test]
async fn a_refused_line_blocks_nothing_and_a_restart_repeats_no_settled_one() {
    let rig = Rig::new().await;
    rig.append(&["1", r#"{"bad":1}"#, "1", "1"]).await;
    let export = rig.export();
    until(|| Progress::load(&rig.path()).position == 4).await;
    let Progress { exported, rejected, missed, .. } = Progress::load(&rig.path());
    assert_eq!((exported, rejected, missed), (3, 1, 0));
    let reason =
        "wrong type, for `readings,repeat=1,site=van,topic=a bad=1,time_uncertain=true 1760000000000000000`";
    assert_eq!(Progress::load(&rig.path()).recent_rejection(now()), Some(reason));

    drop(export);
    rig.append(&["1"]).await;
    let _export = rig.export();
    until(|| rig.mock.distinct() == 4).await;
    assert_eq!(rig.mock.lines.lock().len(), 4);
}

#[tokio::test]
async fn lines_that_a_crashed_database_had_confirmed_are_sent_again() {
    let mut rig = Rig::new().await;
    rig.append(&["1", "2"]).await;
    let _export = rig.export();
    until(|| rig.status.lock().confirmed.position == 2).await;
    rig.server.shutdown().await;
    let lost = std::mem::take(&mut *rig.mock.lines.lock());
    until(|| rig.status.lock().problem.is_some()).await;

    rig.server.spawn(rig.mock.clone().serve(TcpListener::bind(rig.address).await.unwrap()));
    until(|| rig.mock.distinct() == 2 && rig.status.lock().problem.is_none()).await;
    assert_eq!(*rig.mock.lines.lock(), lost);
}

#[tokio::test]
async fn a_wrong_address_confirms_and_rejects_nothing() {
    let rig = Rig::new().await;
    rig.append(&["1"]).await;
    *rig.mock.fixed.lock() = Some((400, "database is required"));
    let _export = rig.export();
    let fails_with =
        |text| rig.status.lock().problem.as_ref().is_some_and(|(_, problem)| problem.contains(text));
    until(|| fails_with("refuses all lines: database is required")).await;
    *rig.mock.fixed.lock() = Some((200, "<html>Sign in</html>"));
    until(|| fails_with("confirmed nothing: <html>")).await;
    assert_eq!(rig.status.lock().confirmed.position, 0);

    *rig.mock.fixed.lock() = None;
    until(|| rig.status.lock().confirmed.exported == 1).await;
}

#[tokio::test]
async fn a_restart_neither_ends_a_warning_nor_revives_one() {
    let rig = Rig::new().await;
    rig.append(&["1"]).await;
    *rig.mock.fixed.lock() = Some((503, "busy"));
    let mut export = rig.export();
    until(|| Progress::load(&rig.path()).failure.is_some()).await;
    export.shutdown().await;
    *rig.status.lock() = ExportStatus::default();
    rig.unstarted_export().load().await;
    assert!(rig.status.lock().reported_failure().unwrap().contains("busy"));

    *rig.mock.fixed.lock() = None;
    let _export = rig.export();
    until(|| Progress::load(&rig.path()).failure.is_none()).await;
    assert_eq!(rig.mock.distinct(), 1);
}

#[tokio::test]
async fn a_passing_refusal_skips_no_line() {
    let rig = Rig::new().await;
    rig.append(&["1"]).await;
    *rig.mock.once.lock() = Some((400, "unexpected EOF"));
    let _export = rig.export();
    until(|| rig.status.lock().confirmed.position == 1).await;
    assert_eq!((rig.mock.distinct(), rig.status.lock().confirmed.rejected), (1, 0));
}

#[tokio::test]
async fn entries_that_are_deleted_during_a_first_outage_are_reported_across_restarts() {
    let rig = Rig::new().await;
    rig.append(&["1"]).await;
    *rig.mock.fixed.lock() = Some((503, ""));
    let export = rig.export();
    until(|| rig.status.lock().problem.is_some()).await;
    drop(export);
    let log = rig.node.log("readings").unwrap();
    let mut retention = log.usage().await.unwrap().log.retention;
    retention.entries = 1;
    log.retain(retention).await.unwrap();
    rig.append(&["2", "3", "4"]).await;

    *rig.mock.fixed.lock() = None;
    let _export = rig.export();
    until(|| Progress::load(&rig.path()).position == 4).await;
    let saved = Progress::load(&rig.path());
    assert_eq!((saved.missed, saved.has_missed_recently(now())), (3, true));
}
