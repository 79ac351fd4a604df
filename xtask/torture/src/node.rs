//! The node process, which runs the workload and answers the driver's requests on standard input.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use macula::Node;
use macula::testing::{Injected, LineFaults, RedbStore};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

use crate::bug::Bug;
use crate::clock::NodeClock;
use crate::control::{FaultHandles, Request};
use crate::disk::Disk;
use crate::record::Record;
use crate::resource::ResourceHandle;
use crate::work::{self, Worker};

#[derive(Args)]
pub(crate) struct Options {
    /// Index of the node
    #[arg(long)]
    number: u64,
    /// Number of previous starts
    #[arg(long = "life")]
    incarnation: u64,
    /// Listen address
    #[arg(long)]
    listen: SocketAddr,
    /// Seed address
    #[arg(long)]
    join: Option<SocketAddr>,
    /// Data directory
    #[arg(long)]
    dir: PathBuf,
    /// File in which operations are recorded
    #[arg(long)]
    record: PathBuf,
    /// Unix socket of the fenced resource
    #[arg(long)]
    resource: PathBuf,
    /// Bug to inject
    #[arg(long = "plant")]
    bug: Option<Bug>,
}

/// Runs a node until the driver stops it.
pub(crate) fn run(options: Options) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|cause| format!("cannot start the runtime: {cause}"))?;
    let number = options.number;
    let outcome = runtime.block_on(run_workload(options)).map_err(|cause| format!("node {number}: {cause}"));
    // A normal shutdown would block on the thread that reads standard input.
    runtime.shutdown_background();
    outcome
}

async fn run_workload(options: Options) -> Result<(), Box<dyn std::error::Error>> {
    std::fs::create_dir_all(&options.dir)?;
    let disk = Disk::open(&options.dir.join("torture.redb"), options.bug == Some(Bug::SkipFsync))?;
    let handles = FaultHandles { lines: LineFaults::default(), clock: NodeClock::default(), disk };
    let node = start(&options, handles.clone()).await?;
    let worker = Arc::new(Worker {
        service: node.coordination(),
        number: options.number,
        incarnation: options.incarnation,
        record: Record::create(&options.record)?,
        resource: ResourceHandle::At(options.resource),
        slowness: 1,
    });
    println!("ready");
    let _tasks = work::begin(&worker);
    let mut requests = BufReader::new(stdin()).lines();
    while let Some(line) = requests.next_line().await? {
        let request: Request = serde_json::from_str(&line)?;
        let is_last = request == Request::Stop;
        if is_last {
            node.shutdown().await;
        }
        println!("{}", serde_json::to_string(&request.execute(&worker, &handles).await)?);
        if is_last {
            break;
        }
    }
    Ok(())
}

async fn start(options: &Options, handles: FaultHandles) -> Result<Node, macula::StartError> {
    let skips_sync = options.bug == Some(Bug::SkipFsync);
    let store = move |options, metrics| {
        let store = RedbStore::on_backend(handles.disk, options, metrics)?;
        // Consulting the other members would reveal the lost writes and mask the bug.
        Ok(if skips_sync { store.without_rollback_check() } else { store })
    };
    let injected = Injected {
        line_faults: Some(handles.lines),
        boot_clock: Some(Arc::new(handles.clock)),
        store: Some(Box::new(store)),
        plant: options.bug.and_then(Bug::in_product),
        network: None,
    };
    let mut builder = Node::builder()
        .name(&format!("torture-{}", options.number))
        .listen(&options.listen.to_string())
        .data_dir(&options.dir)
        .set("admin.socket", options.dir.join("admin").display().to_string())
        .set("membership.protocol_period", "250ms")
        .set("membership.suspect_timeout", "1s")
        .injected(injected);
    if let Some(join) = options.join {
        builder = builder.seed(&join.to_string());
    }
    builder.start().await
}
