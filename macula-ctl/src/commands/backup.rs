//! `backup`: copies a running or stopped node's data directory into one file.

use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use macula::backup::{Backup, BackupError, BackupReader, Manifest};
use macula::config::Config;
use macula::data_dir::DataDirError;
use macula::data_dir::file::{create_private_file, sync_all};
use macula::tasks::spawn_blocking;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::mesh::{TargetNode, target_node};
use super::restore::{explain, external_files};
use crate::cli::{self, Global};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output::{self, count, size};
use crate::{context, signals, sys};

/// Time without data after which a node counts as hung.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn backup(global: &Global, args: &cli::Backup) -> Result<(), CliError> {
    let interrupted = signals::stop_signal();
    let node = target_node(global, &args.stopped).await?;
    let destination = Destination::open(&args.file, args.force)?;
    let progress = super::progress("writing the backup");
    let manifest = tokio::select! {
        manifest = write(node, &destination) => manifest?,
        signal = interrupted => {
            return Err(CliError::interrupted("the backup was interrupted".into(), signal?.as_raw_value()));
        }
    };
    let is_stdout = matches!(destination, Destination::Stdout);
    let name = destination.name();
    destination.commit()?;
    progress.finish_and_clear();

    let secrets =
        if manifest.has_authority_key { "the node's and the authority's keys" } else { "the node's key" };
    let mut text = format!(
        "wrote {} ({}) of node `{}` to {name}\n  it contains {secrets}: keep it secret, and on another machine",
        count(manifest.files, "file"),
        size(manifest.bytes),
        manifest.node_name,
    );
    for file in external_files(&manifest, |_| true) {
        text += &format!("\n  not included: {file}");
    }
    if is_stdout {
        output::say(&text);
        return Ok(());
    }
    output::done(&json!({ "file": name, "backup": manifest }), &text)
}

async fn write(node: TargetNode, destination: &Destination) -> Result<Manifest, CliError> {
    let name = destination.name();
    let mut file = destination.writer().map_err(CliError::io(&name))?;
    let directory = destination.directory();
    let client = match node {
        TargetNode::Running(client) => client,
        TargetNode::Stopped(config) => match Backup::of_stopped(&config) {
            Ok(backup) => {
                check_outside(directory.as_deref(), backup.manifest())?;
                let write = move || {
                    let manifest = backup.write_to(&mut file)?;
                    file.finish().map_err(BackupError::Stream).map(|()| manifest)
                };
                let written = spawn_blocking(write).await.map_err(CliError::broken)?;
                return written.map_err(|error| explain(error, &name));
            }
            Err(error) => owner(&config, error).await?,
        },
    };
    let body = client.download("/v1/backup").await?;
    let runtime = Handle::current();
    let copy = move || {
        let download = Download { body, runtime, received: Bytes::new(), copy: &mut file };
        let explain = |error| match error {
            BackupError::Truncated(_) | BackupError::Foreign(_) => {
                CliError::new(Kind::Broken, "the node could not complete the backup")
            }
            error => explain(error, &name),
        };
        let reader = BackupReader::open(download).map_err(explain)?;
        check_outside(directory.as_deref(), reader.manifest())?;
        let manifest = reader.verify_integrity().map_err(explain)?;
        file.finish().map_err(CliError::io(&name))?;
        Ok(manifest)
    };
    spawn_blocking(copy).await.map_err(CliError::broken)?
}

/// Returns the running node that has locked a data directory, if that is the cause of `error`.
async fn owner(config: &Config, error: BackupError) -> Result<Client, CliError> {
    if let BackupError::DataDir(DataDirError::InUse { pid: Some(pid), .. }) = &error {
        let mut nodes = context::running().await?;
        nodes.retain(|node| node.pid == *pid);
        if nodes.len() == 1 {
            return Ok(nodes.remove(0).client);
        }
    }
    Err(match error {
        BackupError::NoNode(_) => CliError::no_node(
            format!("no node `{}` is running, and {error}", config.node.name),
            "select a node with --node, or a stopped one with --data-dir or --config",
        ),
        BackupError::DataDir(DataDirError::InUse { path, .. }) => CliError::start(
            format!("{} is in use by a running node", path.display()),
            Some("select that node with --node".into()),
            true,
        ),
        error => explain(error, "the backup"),
    })
}

/// Fails if the backup would be stored in the data directory, and so become part of the next one.
fn check_outside(directory: Option<&Path>, manifest: &Manifest) -> Result<(), CliError> {
    match directory.zip(sys::file::canonicalize(&manifest.data_dir).ok()) {
        Some((directory, data_dir)) if directory.starts_with(&data_dir) => Err(CliError::usage(
            format!("the file would be inside the node's data directory, {}", data_dir.display()),
            "choose a path outside it, preferably on another disk",
        )),
        _ => Ok(()),
    }
}

/// The place to which a backup is written.
enum Destination {
    Stdout,
    /// A private file, which is deleted on drop unless it has been renamed to `path`.
    File {
        temporary: NamedTempFile,
        path: PathBuf,
        may_replace: bool,
    },
}

impl Destination {
    fn open(path: &Path, may_replace: bool) -> Result<Self, CliError> {
        let shown = path.display();
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                return Err(CliError::usage("stdout is a terminal", "redirect it, or name a file"));
            }
            output::leave_stdout();
            return Ok(Self::Stdout);
        }
        let path = match fs::metadata(path) {
            Ok(found) if !found.is_file() => {
                let hint = "name the file to create, or `-` to write to stdout";
                return Err(CliError::usage(format!("{shown} is not a regular file"), hint));
            }
            Ok(_) if !may_replace => return Err(exists(path)),
            Ok(_) => sys::file::canonicalize(path).map_err(CliError::io(&shown))?,
            Err(_) => path.to_owned(),
        };
        let directory = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let directory = sys::file::canonicalize(directory).map_err(CliError::io(directory.display()))?;
        let temporary = tempfile::Builder::new()
            .prefix(".macula-")
            .suffix(".tmp")
            .make_in(directory, create_private_file);
        // The error's own text names the temporary file.
        let temporary = temporary.map_err(|error| CliError::io(&shown)(error.kind().into()))?;
        Ok(Self::File { temporary, path, may_replace })
    }

    fn name(&self) -> String {
        match self {
            Self::Stdout => "stdout".into(),
            Self::File { path, .. } => path.display().to_string(),
        }
    }

    fn directory(&self) -> Option<PathBuf> {
        let Self::File { temporary, .. } = self else { return None };
        temporary.path().parent().map(Path::to_owned)
    }

    fn writer(&self) -> io::Result<Writer> {
        let Self::File { temporary, path, .. } = self else { return sys::file::stdout().map(Writer::Plain) };
        let file = temporary.as_file().try_clone()?;
        let has_extension =
            |wanted: &&str| path.extension().is_some_and(|it| it.eq_ignore_ascii_case(wanted));
        Ok(match ["gz", "tgz"].iter().any(has_extension) {
            true => Writer::Gzip(Box::new(GzEncoder::new(file, Compression::default()))),
            false => Writer::Plain(file),
        })
    }

    /// Syncs the file and gives it its name.
    fn commit(self) -> Result<(), CliError> {
        let directory = self.directory();
        let Self::File { temporary, path, may_replace } = self else { return Ok(()) };
        sync_all(temporary.as_file()).map_err(CliError::io(path.display()))?;
        match if may_replace { temporary.persist(&path) } else { temporary.persist_noclobber(&path) } {
            Ok(_) => {}
            Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => return Err(exists(&path)),
            Err(failure) => return Err(CliError::io(path.display())(failure.error)),
        }
        // Not every file system can sync a directory.
        let _ = directory.map(|directory| sync_all(&File::open(directory)?));
        Ok(())
    }
}

/// A destination's file, with the compression that its name asks for.
enum Writer {
    Plain(File),
    Gzip(Box<GzEncoder<File>>),
}

impl Writer {
    fn finish(self) -> io::Result<()> {
        match self {
            Self::Plain(_) => Ok(()),
            Self::Gzip(encoder) => encoder.finish().map(drop),
        }
    }

    fn inner(&mut self) -> &mut dyn Write {
        match self {
            Self::Plain(file) => file,
            Self::Gzip(encoder) => encoder,
        }
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner().flush()
    }
}

fn exists(path: &Path) -> CliError {
    let hint = "choose another name, or replace the file with --force".into();
    CliError::Local {
        kind: Kind::InUse,
        message: format!("{} already exists", path.display()),
        hint: Some(hint),
    }
}

/// A response body as a blocking reader, which copies all that it receives to a file.
struct Download<'a> {
    body: Incoming,
    runtime: Handle,
    received: Bytes,
    copy: &'a mut Writer,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.received.is_empty() {
            let frame = self.runtime.block_on(async { timeout(STALL_TIMEOUT, self.body.frame()).await });
            let frame = frame.map_err(|_| io::Error::other("the node has stopped sending the backup"))?;
            // After a broken connection, the archive is truncated.
            let Some(Ok(frame)) = frame else { return Ok(0) };
            self.received = frame.into_data().unwrap_or_default();
            self.copy.write_all(&self.received)?;
        }
        let bytes = buffer.len().min(self.received.len());
        self.received.copy_to_slice(&mut buffer[..bytes]);
        Ok(bytes)
    }
}
