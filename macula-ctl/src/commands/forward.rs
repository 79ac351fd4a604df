//! `forward`: connects a local port, or standard input and output, to a TCP service of a site.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::pin::pin;
use std::time::Duration;

use macula_console::api::forwarded;
use macula_proto::erase::boxed;
use serde_json::json;
use tokio::io::{split, stdin, stdout};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::ids;
use super::messages::query;
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::{cli, output, signals};

/// Delay after a failure to accept, as when the process has no file descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn forward(client: &Client, args: &cli::Forward) -> Result<(), CliError> {
    if args.stdio {
        output::leave_stdout();
    }
    let site = ids::resolve(client, &args.name).await?;
    let target = format!("site={}&service={}", site.id, query(&args.service));
    if args.stdio {
        return forward_stdio(client, &target).await;
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let listener = listener.map_err(CliError::io(format!("cannot listen on port {}", args.port)))?;
    let address = listener.local_addr().map_err(CliError::io("the local port"))?;
    // Report a wrong name or a missing right now, where a client would only see its connection close.
    drop(client.forward(&target).await?);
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
    let (mut from_node, mut to_node) = match client.forward(&target).await {
        Ok(connection) => split(connection),
        Err(error) => return output::say(&format!("warning: {error}")),
    };
    let _ = socket.set_nodelay(true);
    let (mut input, mut output) = socket.split();
    let send = async {
        forwarded::pass_on(&mut input, &mut to_node).await;
        Ok(())
    };
    if let Err(error) = tokio::try_join!(send, forwarded::decode(&mut from_node, &mut output))
        && error.kind() == ErrorKind::ConnectionAborted
    {
        output::say(&format!("warning: {}", ended_early(&error)));
    }
}

/// Runs until the service has ended its direction. The end of the input only ends the other one.
async fn forward_stdio(client: &Client, target: &str) -> Result<(), CliError> {
    let (mut from_node, mut to_node) = split(client.forward(target).await?);
    let send = async {
        forwarded::pass_on(&mut stdin(), &mut to_node).await;
        pending().await
    };
    let mut output = stdout();
    let received = tokio::select! {
        never = send => never,
        received = forwarded::decode(&mut from_node, &mut output) => received,
    };
    match received {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(ended_early(&error)),
        _ => Ok(()),
    }
}

fn ended_early(cause: &io::Error) -> CliError {
    CliError::new(Kind::Unreachable, format!("the connection ended early: {cause}"))
}
