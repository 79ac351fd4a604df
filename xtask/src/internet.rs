//! A small internet, built with `ip` and `nft`.
//!
//! ```text
//!   public host ── 198.18.1.2 ──┐
//!                               core ── 198.18.2.2 ── router ── 192.168.1.0/24 ── hosts
//! ```
//!
//! The core is this process's own network namespace, and every other machine has a named one. The core routes
//! between the uplinks, so a packet that leaves a host with a TTL of 2 expires before the far router.

use std::net::Ipv4Addr;
use std::process::Command;
use std::{env, fs};

use crate::command::output;
use crate::os;

/// Builds a command that runs xtask in new user, network and mount namespaces, as [`Internet::new`] requires.
pub(crate) fn isolated_xtask() -> Result<Command, String> {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount"]);
    command.arg(env::current_exe().map_err(|error| error.to_string())?);
    // Debian leaves these directories out of an ordinary user's search path.
    command.env("PATH", format!("{}:/usr/sbin:/sbin", env::var("PATH").unwrap_or_default()));
    Ok(command)
}

/// The kind of network that a host is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Global IPv4 and IPv6 addresses without a firewall.
    Public,
    /// A NAT that preserves ports where it can, and admits only responses.
    Home,
    /// Like `Home`, but the router tracks unsolicited packets to itself instead of dropping them.
    Unfiltered,
    /// Like `Home`, but any host can send to the first node's external port.
    FullCone,
    /// A NAT that picks a random port for each destination.
    Symmetric,
    /// A `Home` router behind another one.
    DoubleNat,
    /// Only IPv6, behind a stateful firewall.
    Firewall6,
    /// Like `Home`, but UDP is dropped.
    NoUdp,
}

impl Kind {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Public => "public",
            Self::Home => "home",
            Self::Unfiltered => "unfiltered",
            Self::FullCone => "cone",
            Self::Symmetric => "symmetric",
            Self::DoubleNat => "double",
            Self::Firewall6 => "ipv6",
            Self::NoUdp => "no-udp",
        }
    }

    /// Returns whether hole punching can connect hosts at two different sites of these kinds.
    pub(crate) const fn can_be_direct(self, other: Self) -> bool {
        match (self, other) {
            (Self::NoUdp, _) | (_, Self::NoUdp) => false,
            (Self::Public, _) | (_, Self::Public) | (Self::Firewall6, Self::Firewall6) => true,
            (Self::Firewall6, _) | (_, Self::Firewall6) => false,
            (Self::FullCone, _) | (_, Self::FullCone) => true,
            (Self::Symmetric, _) | (_, Self::Symmetric) => false,
            _ => true,
        }
    }

    fn router_rules(self) -> String {
        let only = |kind, rule| if self == kind { rule } else { "" };
        let forward_port = only(Self::FullCone, "iifname eth0 udp dport 4000 dnat ip to 192.168.1.10;");
        let ports = only(Self::Symmetric, "fully-random");
        let block_udp = only(Self::NoUdp, "meta l4proto udp drop;");
        let filter_input = if self == Self::Unfiltered { "" } else { "iifname eth0 ct state new drop;" };
        format!(
            "table inet router {{
               chain inbound {{ type nat hook prerouting priority dstnat; {forward_port} }}
               chain outbound {{ type nat hook postrouting priority srcnat; {MASQUERADE} {ports}; }}
               chain input {{ type filter hook input priority filter; {filter_input} }}
               chain forward {{
                 type filter hook forward priority filter; iifname lan oifname lan accept; {block_udp}
                 ct status dnat accept; iifname eth0 ct state new drop;
               }}
             }}"
        )
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Inbound,
    Outbound,
    Both,
}

/// An uplink and the network behind it.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    kind: Kind,
    /// The number of the uplink's subnet.
    number: u8,
    /// The machine at the end of the uplink: the outermost router, or the public host itself.
    edge: String,
    /// The router to which the hosts are attached.
    lan_router: String,
}

pub(crate) struct Internet {
    /// The MTU of the uplinks that are added from now on.
    pub(crate) mtu: u16,
    uplinks: u8,
}

impl Internet {
    /// Turns this process's network namespace into the core. Fails unless the process is isolated.
    pub(crate) fn new() -> Result<Self, String> {
        // A process in a new user namespace may not inspect its parent's namespaces.
        let namespace = |process: &str, kind| fs::read_link(format!("/proc/{process}/ns/{kind}")).ok();
        let parent = os::parent_id().map_err(|cause| cause.to_string())?.to_string();
        let is_shared = |kind| namespace("self", kind) == namespace(&parent, kind);
        if is_shared("net") || is_shared("mnt") || !run("ip route show table all")?.trim().is_empty() {
            return Err("the scenario is not in new namespaces; run it without `--isolated`".into());
        }
        // `ip netns` stores its names in /run.
        run("mount -t tmpfs none /run")?;
        run(&format!("{FORWARDING} {NO_ADDRESS_DETECTION}"))?;
        run("ip link set lo up")?;
        // Packets for private addresses vanish without an ICMP error, as they do on the internet.
        run("ip route add blackhole default")?;
        run("ip -6 route add blackhole default")?;
        Ok(Self { mtu: 1_500, uplinks: 0 })
    }

    /// Adds a site whose first host is called `name`.
    pub(crate) fn add_site(&mut self, name: &str, kind: Kind) -> Result<Site, String> {
        self.uplinks += 1;
        let number = self.uplinks;
        let edge = if kind == Kind::Public { name.to_owned() } else { format!("{name}-router") };
        let mut site = Site { kind, number, lan_router: edge.clone(), edge };
        let (edge, mtu) = (&site.edge, self.mtu);
        add_machine(edge)?;
        run(&format!("ip link add up{number} mtu {mtu} up type veth peer eth0 mtu {mtu} netns {edge}"))?;
        run(&format!("ip address add 198.18.{number}.1/24 dev up{number}"))?;
        set_address(edge, &format!("198.18.{number}.2/24"), &format!("198.18.{number}.1"))?;
        if matches!(kind, Kind::Public | Kind::Firewall6) {
            run(&format!("ip address add 2001:db8:{number}::1/64 dev up{number}"))?;
            set_address(edge, &format!("2001:db8:{number}::2/64"), &format!("2001:db8:{number}::1"))?;
        }
        match kind {
            Kind::Public => return Ok(site),
            Kind::Firewall6 => {
                run(&format!("ip route add 2001:db8:{number}:1::/64 via 2001:db8:{number}::2"))?;
                make_router(edge, kind, &format!("2001:db8:{number}:1::1/64"))?;
            }
            Kind::DoubleNat => {
                make_router(edge, kind, "100.64.0.1/24")?;
                site.lan_router = format!("{name}-inner");
                attach(&site.lan_router, edge, 2)?;
                set_address(&site.lan_router, "100.64.0.2/24", "100.64.0.1")?;
                make_router(&site.lan_router, kind, "192.168.1.1/24")?;
            }
            _ => make_router(edge, kind, "192.168.1.1/24")?,
        }
        site.add_host(name, 0)?;
        Ok(site)
    }
}

impl Site {
    /// Adds a host to the site's LAN. `index` must be unique within the site, where 0 is the first host.
    pub(crate) fn add_host(&self, name: &str, index: u8) -> Result<(), String> {
        let host = 10 + index;
        attach(name, &self.lan_router, host)?;
        if self.kind == Kind::Firewall6 {
            let prefix = format!("2001:db8:{}:1:", self.number);
            return set_address(name, &format!("{prefix}:{host}/64"), &format!("{prefix}:1"));
        }
        set_address(name, &format!("192.168.1.{host}/24"), "192.168.1.1")
    }

    pub(crate) fn flush_mappings(&self) -> Result<(), String> {
        run_at(&self.edge, "conntrack --flush")
    }

    /// Sets the time after which the router forgets an idle UDP mapping.
    pub(crate) fn set_mapping_timeout(&self, seconds: u64) -> Result<(), String> {
        let key = "net.netfilter.nf_conntrack_udp_timeout";
        run_at(&self.edge, &format!("sysctl -w {key}={seconds} {key}_stream={seconds}"))
    }

    /// Limits the rate at which the site can send, including packet headers.
    pub(crate) fn limit_uplink(&self, bits_per_s: u32) -> Result<(), String> {
        run_at(
            &self.edge,
            &format!("tc qdisc replace dev eth0 root tbf rate {bits_per_s}bit burst 16kb latency 50ms"),
        )
    }

    /// Forwards the comma-separated TCP `ports` to the first host, from an address that never changes.
    /// Returns that address.
    pub(crate) fn forward_ports(&self, ports: &str) -> Result<String, String> {
        let address = format!("198.18.{}.254", self.number);
        run_at(&self.edge, &format!("ip address add {address} dev lo"))?;
        let rule = format!("ip daddr {address} tcp dport {{ {ports} }} dnat ip to 192.168.1.10");
        run_at(&self.edge, &format!("nft add rule inet router inbound {rule}"))?;
        Ok(address)
    }

    /// Silently drops the packets from other sites, to them, or both. The core can still reach the site.
    pub(crate) fn cut(&self, direction: Direction) -> Result<(), String> {
        let uplink = format!("up{}", self.number);
        let rules = match direction {
            Direction::Inbound => format!("oifname {uplink} counter drop"),
            Direction::Outbound => format!("iifname {uplink} counter drop"),
            Direction::Both => format!("oifname {uplink} counter drop; iifname {uplink} counter drop"),
        };
        let hook = "type filter hook forward priority filter";
        run(&format!("nft table inet {uplink} {{ chain cut {{ {hook}; {rules}; }}; }}")).map(drop)
    }

    /// Ends a [cut](Self::cut). Returns the number of packets that it dropped.
    pub(crate) fn heal(&self) -> Result<u64, String> {
        let rules = run(&format!("nft list table inet up{}", self.number))?;
        run(&format!("nft delete table inet up{}", self.number))?;
        Ok(rules.split("packets ").filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum())
    }

    /// Returns the site's current public IPv4 address.
    pub(crate) fn address(&self) -> Result<Ipv4Addr, String> {
        let shown = run(&format!("ip -netns {} -4 -brief address show eth0", self.edge))?;
        shown.split([' ', '/']).find_map(|word| word.parse().ok()).ok_or(format!("no address in `{shown}`"))
    }

    /// Gives the router another public address. Linux deletes the mappings of the old one.
    pub(crate) fn change_address(&self) -> Result<(), String> {
        let [_, _, number, old] = self.address()?.octets();
        let new = if old < 253 { old + 1 } else { 2 };
        run_at(&self.edge, "ip -4 address flush dev eth0")?;
        set_address(&self.edge, &format!("198.18.{number}.{new}/24"), &format!("198.18.{number}.1"))
    }

    /// Sets whether the router picks a random port for each new mapping.
    pub(crate) fn set_symmetric(&self, is_symmetric: bool) -> Result<(), String> {
        let chain = "inet router outbound";
        let ports = if is_symmetric { "fully-random" } else { "" };
        run_at(&self.edge, &format!("nft flush chain {chain}; add rule {chain} {MASQUERADE} {ports}"))
    }

    /// Counts the mappings at the router's current address that a peer has answered.
    pub(crate) fn answered_mappings(&self) -> Result<usize, String> {
        let dump = format!("ip netns exec {} conntrack --dump --reply-dst {}", self.edge, self.address()?);
        Ok(run(&dump)?.lines().filter(|mapping| !mapping.contains("UNREPLIED")).count())
    }
}

const MASQUERADE: &str = "meta nfproto ipv4 oifname eth0 masquerade";

const FORWARDING: &str = "sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1";

/// Duplicate address detection would leave each new IPv6 address unusable for a second.
const NO_ADDRESS_DETECTION: &str = "net.ipv6.conf.default.accept_dad=0";

fn add_machine(name: &str) -> Result<(), String> {
    run(&format!("ip netns add {name}"))?;
    run_at(name, &format!("sysctl -w {NO_ADDRESS_DETECTION}"))?;
    run_at(name, "ip link set lo up")
}

/// Creates the machine `name` and plugs it into a port of `router`.
fn attach(name: &str, router: &str, port: u8) -> Result<(), String> {
    add_machine(name)?;
    run_at(router, &format!("ip link add port{port} master lan up type veth peer eth0 netns {name}"))
}

fn set_address(machine: &str, address: &str, gateway: &str) -> Result<(), String> {
    run_at(machine, &format!("ip address add {address} dev eth0"))?;
    run_at(machine, "ip link set eth0 up")?;
    run_at(machine, &format!("ip route add default via {gateway}"))
}

fn make_router(machine: &str, kind: Kind, lan_address: &str) -> Result<(), String> {
    // Without a fixed address, a bridge changes its own when ports are added.
    run_at(machine, "ip link add lan address 02:00:00:00:00:01 up type bridge")?;
    run_at(machine, &format!("ip address add {lan_address} dev lan"))?;
    run_at(machine, FORWARDING)?;
    run_at(machine, &format!("nft {}", kind.router_rules()))
}

fn run_at(machine: &str, line: &str) -> Result<(), String> {
    run(&format!("ip netns exec {machine} {line}")).map(drop)
}

/// Runs a command whose arguments contain no spaces. `nft` joins its arguments, so its rules may.
fn run(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    output(command)
}
