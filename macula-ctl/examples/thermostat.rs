//! An application with an embedded node that `macula_ctl` can control like any other:
//!
//! ```console
//! $ cargo run -p macula-ctl --example thermostat
//! $ macula_ctl --node thermostat status
//! $ macula_ctl --node thermostat call thermostat.set 21.5
//! $ macula_ctl --node thermostat stop
//! ```

use std::sync::Arc;

use macula::{Call, Decode, HandlerError, Json, Node};
use macula_console::WithAdmin;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // `admin` opens the socket that `macula_ctl` connects to.
    let node = Node::builder().name("thermostat").listen("127.0.0.1:0").admin().start().await?;
    let wanted = Arc::new(node.publisher("home.wanted")?);
    let set = move |call: Call| {
        let wanted = wanted.clone();
        async move {
            let Json(celsius) = call.decode::<Json<f64>>()?;
            wanted.publish(Json(celsius)).await.map_err(|error| HandlerError::new(error.to_string()))?;
            macula::reply(Json(celsius))
        }
    };
    let _offer = node.register("thermostat.set", set).await?;
    println!("admin socket: {}", node.operator().admin_socket().display());
    tokio::select! {
        () = node.closed().cancelled_owned() => {}
        _ = tokio::signal::ctrl_c() => node.shutdown().await,
    }
    Ok(())
}
