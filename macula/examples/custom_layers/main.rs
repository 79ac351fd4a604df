//! Runs three nodes on a custom transport, membership and directory, then publishes, calls and takes a lock.
//!
//! ```text
//! cargo run -p macula --example custom_layers
//! ```

mod demo;
mod foca_membership;
mod foca_peer;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), macula::layers::BoxError> {
    for line in demo::run().await? {
        println!("{line}");
    }
    Ok(())
}
