//! The child processes of `macula-bench peers` whose dependencies stay out of Macula's workspace.
//!
//! ```text
//!   nats ASSIGNMENT                          a source or sink that uses NATS
//!   zenoh ASSIGNMENT                         a source or sink that uses Zenoh
//!   certificate IP DIR                       writes a self-signed certificate and its key
//!   delay-line DEVICE DEVICE MS PERCENT      joins two new TUN devices with delay and loss
//! ```

#[cfg(target_os = "linux")]
mod delay_line;
mod nats_client;
#[path = "../../src/protocol.rs"]
mod protocol;
#[path = "../../src/usage.rs"]
mod usage;
#[path = "../../src/workload.rs"]
mod workload;
mod zenoh_client;

use std::path::Path;
use std::process::ExitCode;

use crate::protocol::text;
use crate::workload::{CERTIFICATE_FILE, KEY_FILE};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("error: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[&str]) -> Result<(), String> {
    match *arguments {
        ["nats", assignment] => nats_client::run(serde_json::from_str(assignment).map_err(text)?),
        ["zenoh", assignment] => zenoh_client::run(serde_json::from_str(assignment).map_err(text)?),
        ["certificate", ip, dir] => write_certificate(ip, Path::new(dir)),
        #[cfg(target_os = "linux")]
        ["delay-line", first, second, delay_ms, loss_percent] => {
            let delay = std::time::Duration::from_millis(delay_ms.parse().map_err(text)?);
            let loss = loss_percent.parse::<f64>().map_err(text)? / 100.0;
            delay_line::run([first, second], delay, loss)
        }
        _ => Err("this program is started by `cargo xtask bench peers`".into()),
    }
}

fn write_certificate(ip: &str, dir: &Path) -> Result<(), String> {
    let certified = rcgen::generate_simple_self_signed([ip.to_owned()]).map_err(text)?;
    std::fs::write(dir.join(CERTIFICATE_FILE), certified.cert.pem()).map_err(text)?;
    std::fs::write(dir.join(KEY_FILE), certified.signing_key.serialize_pem()).map_err(text)
}
