//! A mosquitto process that serves as the reference broker.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use macula_testkit::{in_time, reserve_port};
use tempfile::TempDir;

use crate::support::Gateway;

/// Protocol levels of MQTT 3.1.1 and MQTT 5.
pub(super) const LEVELS: [u8; 2] = [4, 5];

/// Runs `scenario` against mosquitto and against the gateway, and asserts that both send the same packets.
///
/// Callers must be ignored, and have `needs_mosquitto` in their name or module name.
pub(super) async fn compare(scenario: impl AsyncFn(u16) -> Vec<String>) {
    let gateway = Gateway::mqtt().await;
    let mosquitto = Mosquitto::start();
    let expected = in_time("the scenario against mosquitto", scenario(mosquitto.port)).await;
    let found = in_time("the scenario against the gateway", scenario(gateway.port())).await;
    assert_eq!(found, expected, "left: the gateway, right: mosquitto");
}

/// A broker on loopback that accepts anonymous clients. It is killed on drop.
pub(crate) struct Mosquitto {
    process: Child,
    pub(crate) port: u16,
    _config: TempDir,
}

impl Mosquitto {
    pub(crate) fn start() -> Self {
        let config = tempfile::tempdir().unwrap();
        let port = reserve_port();
        let path = config.path().join("mosquitto.conf");
        std::fs::write(&path, format!("listener {port} 127.0.0.1\nallow_anonymous true\n")).unwrap();
        // Debian installs it in /usr/sbin, which is only on root's PATH.
        let mut programs = ["mosquitto", "/usr/sbin/mosquitto"].into_iter();
        let start =
            |program| Command::new(program).args(["-v", "-c"]).arg(&path).stderr(Stdio::piped()).spawn();
        let mut process = programs.find_map(|program| start(program).ok()).expect("mosquitto is installed");
        let mut log = BufReader::new(process.stderr.take().unwrap()).lines();
        assert!(log.any(|line| line.unwrap().ends_with("running")), "mosquitto failed to start");
        // Drain the log so that mosquitto never blocks on a full pipe.
        std::thread::spawn(move || log.for_each(drop));
        Self { process, port, _config: config }
    }
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}
