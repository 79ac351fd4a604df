//! `forward`: connects a local port, or standard input and output, to a TCP service of a site.

mod tunnel;

use std::io::{self, ErrorKind, IsTerminal as _};
use std::net::Ipv4Addr;
use std::pin::pin;
use std::time::Duration;

use macula_proto::erase::boxed;
use serde_json::json;
use tokio::io::{stdin, stdout};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use self::tunnel::Tunnel;
use super::ids;
use super::messages::query;
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::target::warn_if_doubtful;
use crate::{cli, output, signals};

/// Delay after a failure to accept, as when the process has no file descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn forward(client: &Client, args: &cli::Forward) -> Result<(), CliError> {
    if args.stdio {
        output::leave_stdout();
    }
    let site = ids::resolve(client, &args.name).await?;
    warn_if_doubtful(&site);
    let target = format!("site={}&service={}", site.id, query(&args.service));
    if args.stdio {
        return forward_stdio(client, &target).await;
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let listener = listener.map_err(CliError::io(format!("cannot listen on port {}", args.port)))?;
    let address = listener.local_addr().map_err(CliError::io("the local port"))?;
    // Report a wrong name or a missing right now, where a client would only see its connection close.
    Tunnel::open(client, &target).await?.close().await;
    let mut stop = pin!(signals::stop_requested());
    output::next(&json!({ "listen": address, "site": site.id, "service": args.service }), || {
        format!("forwarding {address} to `{}` on {site}", args.service)
    })?;
    output::say("press Ctrl-C to stop");
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            outcome = &mut stop => return outcome,
        };
        match accepted {
            Ok((socket, _)) => {
                drop(tokio::spawn(boxed(forward_socket(client.clone(), target.clone(), socket))));
            }
            Err(error) => {
                output::say(&format!("warning: cannot accept a connection: {error}"));
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn forward_socket(client: Client, target: String, mut socket: TcpStream) {
    // The client gets a reset unless it has been sent the service's last byte, even if this process is killed.
    let _ = socket.set_zero_linger();
    let _ = socket.set_nodelay(true);
    let tunnel = match Tunnel::open(&client, &target).await {
        Ok(tunnel) => tunnel,
        Err(error) => return output::say(&format!("warning: {error}")),
    };
    if let Err(error) = tunnel.connect_socket(&mut socket).await
        && error.kind() == ErrorKind::ConnectionAborted
    {
        output::say(&format!("warning: {}", ended_early(&error)));
    }
}

async fn forward_stdio(client: &Client, target: &str) -> Result<(), CliError> {
    let tunnel = Tunnel::open(client, target).await?;
    match tunnel.connect_pipes(&mut stdin(), &mut stdout(), io::stdin().is_terminal()).await {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(ended_early(&error)),
        _ => Ok(()),
    }
}

fn ended_early(cause: &io::Error) -> CliError {
    CliError::new(Kind::Unreachable, format!("the connection ended early: {cause}"))
}
