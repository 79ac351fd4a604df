//! A shared resource that checks fencing tokens and logs every access.

use std::io::{self, BufRead as _, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::Name;
use macula::coordination::{FencedStore, FencingToken, MemoryFences};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// An attempt to use the resource.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    pub(crate) name: Name,
    pub(crate) token: FencingToken,
    pub(crate) shared: bool,
    pub(crate) admitted: bool,
}

/// The fenced resource. It runs in the driver, which is never killed. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct Resource(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    fence: FencedStore<MemoryFences>,
    accesses: Vec<Access>,
    ignores_fencing: bool,
}

impl Resource {
    /// Serves the resource on a Unix socket. Each connection sends one line for one access, and is closed
    /// once that access is logged. With `ignores_fencing`, every token is accepted.
    pub(crate) fn serve(socket: &Path, ignores_fencing: bool) -> io::Result<Self> {
        let listener = UnixListener::bind(socket)?;
        let resource = Self(Arc::new(Mutex::new(State { ignores_fencing, ..State::default() })));
        let served = resource.clone();
        std::thread::Builder::new().name("resource".into()).spawn(move || {
            for stream in listener.incoming().flatten() {
                // Use a thread per connection, since a client may be paused before it sends its line.
                let served = served.clone();
                std::thread::spawn(move || served.answer(stream));
            }
        })?;
        Ok(resource)
    }

    fn answer(&self, stream: UnixStream) -> Option<()> {
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).ok()?;
        let mut words = line.split_whitespace();
        let name = words.next()?;
        let token = words.next()?;
        let how = words.next()?;
        self.access(name.parse().ok()?, token.parse().ok()?, how == "shared");
        Some(())
    }

    fn access(&self, name: Name, token: FencingToken, shared: bool) {
        let mut state = self.0.lock();
        let verdict = match shared {
            true => state.fence.admit_shared(&name, token),
            false => state.fence.admit(&name, token),
        };
        let admitted = verdict.is_ok() || state.ignores_fencing;
        state.accesses.push(Access { name, token, shared, admitted });
    }

    /// Returns all accesses in order.
    pub(crate) fn accesses(&self) -> Vec<Access> {
        self.0.lock().accesses.clone()
    }
}

/// A node's handle to the resource.
pub(crate) enum ResourceHandle {
    /// The resource is in this process.
    Local(Resource),
    /// The resource listens on this socket.
    At(PathBuf),
}

impl ResourceHandle {
    /// Accesses the resource, which admits `token` unless it has seen a newer one.
    pub(crate) async fn access(&self, name: &str, token: FencingToken, shared: bool) -> io::Result<()> {
        match self {
            Self::Local(resource) => resource.access(name.parse().expect("a valid name"), token, shared),
            Self::At(socket) => {
                let mut stream = tokio::net::UnixStream::connect(socket).await?;
                let how = if shared { "shared" } else { "alone" };
                stream.write_all(format!("{name} {token} {how}\n").as_bytes()).await?;
                stream.read_to_end(&mut Vec::new()).await?;
            }
        }
        Ok(())
    }
}
