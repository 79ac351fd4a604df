//! A RabbitMQ cluster with the MQTT plugin.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use macula_testkit::process::Process;
use macula_testkit::reserve_addr;

/// The wrapper on the PATH switches to another user, which cannot read the temporary configuration.
const PROGRAM: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

/// Erlang arguments that restrict inter-node traffic to the loopback interface.
const LOOPBACK: &str = "-noinput -kernel inet_dist_use_interface {127,0,0,1}";

/// Starts one node per address. Erlang's port mapper, `epmd`, keeps running after they exit.
pub(super) fn start(addrs: &[SocketAddr], base_dir: &Path) -> io::Result<Vec<Process>> {
    let name = |at: &SocketAddr| format!("bench{}@localhost", at.port());
    let member = |(at, addr): (usize, &SocketAddr)| {
        format!("cluster_formation.classic_config.nodes.{} = {}\n", at + 1, name(addr))
    };
    let members: String = addrs.iter().enumerate().map(member).collect();
    let between: Vec<_> = addrs.iter().map(|_| reserve_addr()).collect();
    let start = |(at, between): (&SocketAddr, &SocketAddr)| {
        let dir = base_dir.join(at.port().to_string());
        std::fs::create_dir_all(&dir)?;
        let config = format!(
            "listeners.tcp = none\nmqtt.listeners.tcp.1 = {at}\nmqtt.allow_anonymous = true\n\
             cluster_formation.peer_discovery_backend = classic_config\n{members}"
        );
        std::fs::write(dir.join("rabbitmq.conf"), config)?;
        std::fs::write(dir.join("plugins"), "[rabbitmq_mqtt].\n")?;
        let mut command = Command::new(PROGRAM);
        // `RABBITMQ_ALLOW_INPUT` makes the script exec the broker instead of running it as a child.
        command.env("RABBITMQ_ALLOW_INPUT", "1").env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", LOOPBACK);
        command.env("HOME", base_dir).env("ERL_EPMD_ADDRESS", "127.0.0.1");
        command.env("RABBITMQ_NODENAME", name(at)).env("RABBITMQ_DIST_PORT", between.port().to_string());
        command.env("RABBITMQ_CONFIG_FILE", dir.join("rabbitmq.conf"));
        command.env("RABBITMQ_ENABLED_PLUGINS_FILE", dir.join("plugins"));
        command.env("RABBITMQ_MNESIA_BASE", dir.join("data")).env("RABBITMQ_LOG_BASE", dir.join("log"));
        Process::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
    };
    addrs.iter().zip(&between).map(start).collect()
}
