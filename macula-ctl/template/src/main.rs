//! A node with a procedure and a subscription. See `README.md` for how to try them.

use macula::{Call, Decode, Error, Node, Registration};
use macula_console::WithAdmin;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // `persistent` adds a data directory, `environment` reads variables such as `MACULA_BOOTSTRAP_SEEDS`, and `admin`
    // opens the socket for `macula_ctl`.
    let builder = Node::builder().name(env!("CARGO_PKG_NAME")).persistent().environment().admin();
    let node = builder.start().await.map_err(|error| error.to_string())?;
    println!("listening on {}", node.listen_addrs()[0]);
    let _offer = offer_greetings(&node).await?;
    let mut news = node.subscribe("news.#").await?;
    loop {
        tokio::select! {
            message = news.recv() => match message {
                Some(message) => println!("{}: {}", message.topic, String::from_utf8_lossy(&message.payload)),
                None => break, // `macula_ctl stop`
            },
            _ = tokio::signal::ctrl_c() => break,
        }
    }
    node.shutdown().await;
    Ok(())
}

/// Provides the procedure `greet` until the registration is dropped.
async fn offer_greetings(node: &Node) -> Result<Registration, Error> {
    let greet = |call: Call| async move { macula::reply(format!("Hello, {}!", call.text()?)) };
    node.register("greet", greet).await
}

#[cfg(test)]
mod tests {
    use macula::testing::{Injected, MemoryUdp};
    use macula::{Decode, Node, NodeBuilder};

    use super::offer_greetings;

    /// Uses an in-memory network, so the test needs no ports and cannot join another mesh.
    fn node_on(network: &MemoryUdp) -> NodeBuilder {
        let injected = Injected { network: Some(network.clone()), ..Injected::default() };
        Node::builder().listen("127.0.0.1:0").injected(injected)
    }

    #[tokio::test]
    async fn one_node_greets_the_other() -> Result<(), Box<dyn std::error::Error>> {
        let network = MemoryUdp::default();
        let host = node_on(&network).start().await?;
        let guest = node_on(&network).seed(&host.listen_addrs()[0].to_string()).start().await?;
        guest.joined().await?;
        let _offer = offer_greetings(&host).await?;
        assert_eq!(guest.call("greet", "Ada").await?.text()?, "Hello, Ada!");
        Ok(())
    }
}
