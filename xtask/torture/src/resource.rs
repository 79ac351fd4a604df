//! A resource that only one node may use at a time. It checks the fencing tokens of its visitors, and records their
//! order.

use std::io::{self, BufRead as _, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use macula::{FencedStore, FencingToken, MemoryFences, Name};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// One who came.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub(crate) name: Name,
    pub(crate) token: FencingToken,
    pub(crate) shared: bool,
    pub(crate) let_in: bool,
}

/// The resource: it lives in the driver, which is never killed. Clones are the same.
#[derive(Clone, Default)]
pub(crate) struct Resource(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    fence: FencedStore<MemoryFences>,
    visits: Vec<Visit>,
    ignores: bool,
}

impl Resource {
    /// Serves the resource at a socket. Each connection is a visit: it sends one line, and the visit ends when it is
    /// closed. With `ignores`, every token is accepted.
    pub(crate) fn serve(socket: &Path, ignores: bool) -> io::Result<Self> {
        let listener = UnixListener::bind(socket)?;
        let resource = Self(Arc::new(Mutex::new(State { ignores, ..State::default() })));
        let served = resource.clone();
        std::thread::Builder::new().name("resource".into()).spawn(move || {
            for stream in listener.incoming().flatten() {
                // A thread for each: some are stopped before they have said anything.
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
        self.visit(name.parse().ok()?, token.parse().ok()?, how == "shared");
        Some(())
    }

    fn visit(&self, name: Name, token: FencingToken, shared: bool) {
        let mut state = self.0.lock();
        let admitted = match shared {
            true => state.fence.admit_shared(&name, token),
            false => state.fence.admit(&name, token),
        };
        let let_in = admitted.is_ok() || state.ignores;
        state.visits.push(Visit { name, token, shared, let_in });
    }

    /// Who came, in order.
    pub(crate) fn visits(&self) -> Vec<Visit> {
        self.0.lock().visits.clone()
    }
}

/// The way to the resource.
pub(crate) enum Door {
    /// It is in this process.
    Here(Resource),
    /// It serves at this socket.
    At(PathBuf),
}

impl Door {
    /// Uses the resource, which accepts the token if none before it was newer.
    pub(crate) async fn enter(&self, name: &str, token: FencingToken, shared: bool) -> io::Result<()> {
        match self {
            Self::Here(resource) => resource.visit(name.parse().expect("a valid name"), token, shared),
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
