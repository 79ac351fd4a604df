//! The hosts of the sink and the source: this machine, or two network namespaces with a lossy link.
//!
//! ```text
//!   source ── TUN device ── delay line ── TUN device ── sink, server
//! ```
//!
//! The delay line forwards IP packets, so TCP and QUIC each recover from losses by their own means.

use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use crate::child::Child;

const SINK_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
const SOURCE_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
/// Capacity of a TUN device's queue. With the default of 500, bursts would lose additional packets.
const DEVICE_QUEUE_PACKETS: usize = 16 * 1024;
const REQUIREMENTS: &str =
    "`--lossy` needs root or user namespaces, access to /dev/net/tun, and `unshare`, `nsenter` and `ip`";

/// The properties of the lossy link.
#[derive(clap::Args)]
pub(super) struct Link {
    /// Delay of the lossy link in each direction
    #[arg(long, value_name = "MS", default_value_t = 50, requires = "lossy")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=1_000))]
    delay_ms: u64,
    /// Share of the packets that the lossy link drops in each direction
    #[arg(long, value_name = "PERCENT", default_value_t = 1.0, requires = "lossy", value_parser = percent)]
    loss_percent: f64,
    /// TCP's congestion control on the lossy link, such as cubic or bbr [default: the system's]
    #[arg(long, value_name = "NAME", requires = "lossy")]
    tcp_congestion: Option<String>,
}

fn percent(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|percent| (0.0..100.0).contains(percent))
        .ok_or("expected at least 0 and less than 100")
}

pub(super) struct Network {
    /// Declared first, so that it stops before its devices disappear with the hosts.
    delay_line: Option<Child>,
    pub(super) sink: Host,
    pub(super) source: Host,
    /// The conditions, as a phrase for the table's caption.
    pub(super) description: String,
}

impl Network {
    pub(super) fn loopback() -> Self {
        let host = || Host { ip: Ipv4Addr::LOCALHOST.into(), namespace: None };
        Self { sink: host(), source: host(), description: "loopback".into(), delay_line: None }
    }

    /// Creates two namespaces without any other connection, and joins them with the delay line in `program`.
    pub(super) fn lossy(link: &Link, program: &Path) -> Result<Self, String> {
        Self::join_namespaces(link, program).map_err(|problem| format!("{problem}\n{REQUIREMENTS}"))
    }

    fn join_namespaces(link: &Link, program: &Path) -> Result<Self, String> {
        let sink = Host::isolated(SINK_IP, Command::new("unshare").arg("--map-root-user"))?;
        // Both network namespaces belong to one user namespace, so that a device can move between them.
        let source = Host::isolated(SOURCE_IP, &mut sink.command("unshare"))?;
        let Link { delay_ms, loss_percent, .. } = link;
        let mut command = sink.command(program);
        command.args(["delay-line", "sink", "source", &delay_ms.to_string(), &loss_percent.to_string()]);
        let mut delay_line = Child::spawn(&mut command)?;
        delay_line.line()?;
        sink.ip(&format!("link set source netns {}", source.pid().ok_or("the namespace is gone")?))?;

        let congestion = match &link.tcp_congestion {
            Some(name) => name.clone(),
            None => std::fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")
                .map_err(|cause| format!("cannot read TCP's congestion control: {cause}"))?,
        };
        let congestion = congestion.trim();
        for (host, device, peer) in [(&sink, "sink", source.ip), (&source, "source", sink.ip)] {
            host.ip("link set lo up")?;
            host.ip(&format!("address add {}/32 dev {device}", host.ip))?;
            host.ip(&format!("link set {device} txqueuelen {DEVICE_QUEUE_PACKETS} up"))?;
            host.ip(&format!("route add {peer} dev {device} congctl {congestion}"))?;
            // Each run starts without the kernel's memory of earlier connections, as QUIC does.
            host.run("sh", &["-c", "echo 1 > /proc/sys/net/ipv4/tcp_no_metrics_save"])?;
        }
        let description = format!(
            "a link with {delay_ms} ms of delay and {loss_percent} % loss in each direction, where TCP uses {congestion}"
        );
        Ok(Self { delay_line: Some(delay_line), sink, source, description })
    }

    pub(super) const fn is_loopback(&self) -> bool {
        self.delay_line.is_none()
    }
}

pub(super) struct Host {
    pub(super) ip: IpAddr,
    /// The process that keeps the host's namespaces alive, or `None` for this machine.
    namespace: Option<Child>,
}

impl Host {
    /// Creates a network namespace with the command `unshare`.
    fn isolated(ip: Ipv4Addr, unshare: &mut Command) -> Result<Self, String> {
        let mut namespace = Child::spawn(unshare.args(["--net", "sh", "-c", "echo ready; exec cat"]))?;
        namespace.line()?;
        Ok(Self { ip: ip.into(), namespace: Some(namespace) })
    }

    /// Returns a command that runs `program` on this host.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let Some(pid) = self.pid() else { return Command::new(program) };
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &pid.to_string(), "--user", "--net", "--preserve-credentials"])
            .arg(program);
        // Debian leaves these directories out of an ordinary user's search path.
        command.env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()));
        command
    }

    fn pid(&self) -> Option<u32> {
        self.namespace.as_ref().and_then(Child::id)
    }

    /// Runs `ip` with the space-separated `arguments`.
    fn ip(&self, arguments: &str) -> Result<(), String> {
        self.run("ip", &arguments.split(' ').collect::<Vec<_>>())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<(), String> {
        let has_succeeded =
            self.command(program).args(arguments).status().is_ok_and(|status| status.success());
        has_succeeded.then_some(()).ok_or_else(|| format!("`{program} {}` failed", arguments.join(" ")))
    }
}
