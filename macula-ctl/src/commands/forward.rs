//! `forward`: connects a local port, or standard input and output, to a TCP service of a site.

use std::future::pending;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::time::Duration;

use macula::forward::copy_both_ways;
use macula_proto::erase::boxed;
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, BufReader, copy_buf, split, stdin, stdout};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::ids;
use super::messages::query;
use crate::client::Client;
use crate::error::CliError;
use crate::{cli, output, signals};

/// Size of the reads and writes on standard input and output, each of which passes through another thread.
const BUFFER_BYTES: usize = 256 * 1024;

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
        format!("forwarding {address} to `{}` on {site}; press Ctrl-C to stop", args.service)
    })?;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            outcome = &mut stop => return outcome,
        };
        match accepted {
            Ok((socket, _)) => {
                drop(tokio::spawn(boxed(forward_socket(client.clone(), target.clone(), socket))))
            }
            Err(error) => {
                output::say(&format!("warning: cannot accept a connection: {error}"));
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn forward_socket(client: Client, target: String, socket: TcpStream) {
    let _ = socket.set_nodelay(true);
    match client.forward(&target).await {
        // Both nodes log why a connection has ended early.
        Ok(service) => drop(copy_both_ways(socket, service).await),
        Err(error) => output::say(&format!("warning: {error}")),
    }
}

/// Runs until the service has ended its direction. The end of the input only ends the other one.
async fn forward_stdio(client: &Client, target: &str) -> Result<(), CliError> {
    let (from_service, mut to_service) = split(client.forward(target).await?);
    let send = async {
        let _ = copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, stdin()), &mut to_service).await;
        let _ = to_service.shutdown().await;
        pending().await
    };
    let receive =
        async { copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from_service), &mut stdout()).await };
    tokio::select! {
        never = send => never,
        received = receive => received.map(drop).map_err(CliError::io("the forwarded connection")),
    }
}
