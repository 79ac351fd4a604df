//! The configuration schema: the type, range, default and documentation of every key.
//!
//! Each key is declared once, in the `schema!` invocation below. Parsing, validation, environment variable
//! names and the reference page are all derived from it.

pub(crate) mod field;
pub(crate) mod key;
pub(crate) mod reference;
pub(crate) mod rule;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use macula_discovery::Seed;
use macula_files::sys::DiskBytes;
use macula_membership::{HEARTBEAT_INTERVAL_MAX, HEARTBEAT_INTERVAL_MIN, TAGS_MAX};
use macula_proto::{NodeId, Realm};
use macula_trust::Ticket;

use self::field::{
    Anonymous, ClockSetting, Field, ForwardedHeader, GroupTiming, LogFormat, NameSource, NodeIdSetting,
    RemoteAdmin, RoutingStrategy, TopicSpelling, WhenFull,
};
use self::key::{Change, Key};
use crate::value::ip_range::IpRange;
use crate::value::listener::ListenerSetting;
use crate::value::service::ServiceSetting;
use crate::value::tag::Tag;
use crate::value::{Kind, Rule, Value};

/// Generates the section structs, [`KEYS`] and [`Sections`] from `name: Type = kind, default, change;` entries.
macro_rules! schema {
    ($(
        $(#[doc = $section_doc:literal])+
        $section:ident: $Section:ident {
            $(
                $(#[doc = $doc:literal])+
                $field:ident: $Type:ty = $kind:expr, $default:expr, $change:expr;
            )+
        }
    )+) => {
        $(
            $(#[doc = $section_doc])+
            #[derive(Clone, Debug, PartialEq)]
            #[non_exhaustive]
            pub struct $Section {
                $( $(#[doc = $doc])+ pub $field: $Type, )+
            }
        )+

        /// The typed values of all keys, grouped by section.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub struct Sections {
            $( $(#[doc = $section_doc])+ pub $section: $Section, )+
        }

        /// All configuration keys, in the order of the reference page.
        pub const KEYS: &[Key] = &[$($(
            Key {
                name: concat!(stringify!($section), ".", stringify!($field)),
                kind: $kind,
                default: $default,
                doc: concat!($($doc, "\n"),+),
                change: $change,
            },
        )+)+];

        /// The name and description of each section.
        pub(crate) const SECTIONS: &[(&str, &str)] =
            &[$((stringify!($section), concat!($($section_doc, "\n"),+))),+];

        impl Sections {
            /// Builds the sections from one value per entry of [`KEYS`], in the same order.
            pub(crate) fn from_values<'a>(values: impl Iterator<Item = &'a Value>) -> Self {
                let mut values = values;
                Self { $( $section: $Section { $( $field: next(&mut values), )+ }, )+ }
            }
        }
    };
}

fn next<'a, T: Field>(values: &mut impl Iterator<Item = &'a Value>) -> T {
    values.next().and_then(T::from_value).expect("each key's kind matches the type of its field")
}

const fn duration(min: Duration, max: Duration) -> Kind {
    Kind::Duration { min, max }
}

const fn count(min: u64, max: u64, unit: &'static str) -> Kind {
    Kind::Count { min, max, unit }
}

const fn size(min: u64, max: u64) -> Kind {
    Kind::Size { min, max }
}

const fn list(each: Rule, items_min: usize, items_max: usize) -> Kind {
    Kind::List { each, items_min, items_max }
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

const HOUR: Duration = secs(3_600);
const DAY: Duration = secs(86_400);

const IDENTITY: Change = Change::Restart("it is part of the node's identity");
const SOCKET: Change = Change::Restart("sockets are bound when the node starts");
const STARTUP: Change = Change::Restart("it is read when the node starts");

schema! {
    /// The node's identity, addresses and data directory.
    node: NodeSection {
        /// Expected id of this node. An id is the hash of the node's key, so it cannot be chosen. `auto`
        /// accepts the key's id, and any other value makes startup fail unless it matches. Set it to detect a
        /// lost or swapped key file.
        id: NodeIdSetting = Kind::Text(rule::NODE_ID), Some("auto"), IDENTITY;

        /// Human-readable name of the node. If set, it is shown to all members next to the node's id. Names
        /// are not authenticated: any node can claim any name. The name also determines the default data
        /// directory and admin socket, so nodes of the same user on one machine need different names.
        name: String = Kind::Text(rule::NODE_NAME), Some("node"), IDENTITY;

        /// IP address and UDP port to listen on. The default accepts both IPv6 and IPv4, while `0.0.0.0:4000`
        /// accepts only IPv4. If the key is not set and the default port is in use, the node picks one of the
        /// following ports and reuses it on later starts. Port 0 picks any free port.
        address: SocketAddr = Kind::Text(rule::LISTEN), Some("[::]:4000"), SOCKET;

        /// Host names or IP addresses at which peers can reach this node, for example through a forwarded
        /// port. An entry without a port uses the port that the node listens on. Names are resolved in the
        /// background every minute, and keep their addresses while DNS fails. If empty, the node advertises
        /// this machine's addresses and those at which other members have reached it. In Rust, the field has
        /// only the entries of the form `IP:port`, and `Config::advertised` returns all of them.
        advertise: Vec<SocketAddr> = list(rule::ADVERTISED, 0, 8), Some(""), Change::Live;

        /// Whether to ask the local IPv4 router to forward the node's UDP port, by PCP, NAT-PMP or UPnP. This
        /// exposes the node to the internet, so close the mesh first. A mapped address that is not public is advertised
        /// once another member has reached it, and the mapping is removed at shutdown. Requires the
        /// `port-mapping` feature. See docs/reference/networks.md.
        port_mapping: bool = Kind::Flag, Some("false"), STARTUP;

        /// Whether the node's uplink is metered. The node then sends less while it is idle, and takes a vote, a replica
        /// or directory records only if no other node can. See docs/reference/networks.md for the trade-offs.
        metered: bool = Kind::Flag, Some("false"), STARTUP;

        /// Whether the node neither opens nor accepts connections to other nodes, links or bridges. Use it to inspect a
        /// restored backup while the original runs. See docs/reference/backup.md.
        isolated: bool = Kind::Flag, Some("false"), STARTUP;

        /// Directory for the node's key, saved peers and coordination data. If unset, it is
        /// `$XDG_STATE_HOME/macula/NAME`, or else `~/.local/state/macula/NAME` (`%LOCALAPPDATA%\macula\NAME` on
        /// Windows). Two running nodes cannot share a directory.
        data_dir: Option<PathBuf> = Kind::Path, None, IDENTITY;

        /// Realms that this node belongs to. Each realm has its own topics, procedures and state.
        realms: Vec<Realm> = list(rule::REALM, 1, 64), Some("default"), IDENTITY;

        /// Labels that every member can see, such as `zone=eu-west` or `role=edge`. Tags are gossiped with
        /// membership updates, so names and values together are limited to 512 bytes.
        tags: Vec<Tag> = list(rule::TAG, 0, TAGS_MAX), Some(""), Change::Live;
    }

    /// The encrypted transport between nodes.
    quic: QuicSection {
        /// ALPN protocols offered in the TLS handshake, in order of preference. Two nodes connect only if
        /// they share one, so a custom name separates meshes on the same network.
        alpn: Vec<String> = list(rule::ALPN, 1, 8), Some("macula/1"), SOCKET;

        /// Certificate chain that the node presents to its peers. If unset, the node generates a self-signed
        /// certificate from its key. This file, `key_file`, `ca_file` and `crl_file` are reloaded when they
        /// change. A running node can switch to another file, but setting or unsetting the key requires a
        /// restart. See docs/reference/certificates.md.
        cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The node's private key (Ed25519, PKCS#8). If unset, it is `node.key` in the data directory. Unless
        /// a certificate is configured, a missing file is generated on first start. A running node with
        /// `cert_file` can switch to another file that holds the same key. A different key changes the node's
        /// id and requires a restart.
        key_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Certificates of the trusted authorities. Every peer's chain must lead to one of them. If unset,
        /// the node runs in open mode and accepts any peer that proves possession of its own key.
        ca_file: Option<PathBuf> = Kind::Path, None, SOCKET;

        /// Certificate revocation lists issued by the authorities. Connections to a revoked peer are closed.
        crl_file: Option<PathBuf> = Kind::Path, None, SOCKET;

        /// Maximum combined duration of the TLS handshake and the hello exchange, for both incoming and
        /// outgoing connections. The default tolerates two lost packets on a slow link.
        handshake_timeout: Duration = duration(ms(100), secs(60)), Some("5s"), STARTUP;

        /// Maximum time to wait for the first frame on a stream opened by a peer.
        stream_timeout: Duration = duration(ms(100), HOUR), Some("5s"), STARTUP;

        /// Time without application frames after which a connection is closed. Keep-alive pings do not reset
        /// it.
        idle_timeout: Duration = duration(secs(1), DAY), Some("60s"), STARTUP;

        /// Interval between keep-alive pings on a quiet connection, which keep NAT and firewall mappings
        /// open. A peer that stays silent for 2.5 times this interval is considered unreachable.
        keep_alive: Duration = duration(ms(100), HOUR), Some("30s"), STARTUP;

        /// Maximum number of open connections. Above the limit, the least recently used idle connection is
        /// closed. Each connection uses a few hundred KiB under load.
        connections_max: usize = count(1, 10_000, "connections"), Some("100"), STARTUP;

        /// Upper bound for path MTU discovery, as a UDP payload size in bytes. Larger packets cost less per
        /// byte on networks that carry them. Above 6552 bytes, the kernel's segmentation offload could no
        /// longer send ten packets at once.
        mtu_max: u16 = size(1_200, 6_552), Some("6500"), STARTUP;
    }

    /// Forwarding of encrypted packets for members that cannot reach each other directly. See
    /// docs/reference/networks.md.
    relay: RelaySection {
        /// Whether this node relays for other members. It can use other relays regardless.
        enabled: bool = Kind::Flag, Some("true"), STARTUP;

        /// Maximum number of nodes that keep a connection open to use this node as their relay. These
        /// connections do not count towards `quic.connections_max`.
        reservations_max: usize = count(1, 100_000, "nodes"), Some("2000"), STARTUP;

        /// Maximum number of bytes per second that are forwarded for one node. Excess packets are dropped,
        /// which slows the sender down. If unset, it is 128 MiB in a closed mesh and 1 MiB in an open one.
        rate_bytes_max: Option<u64> = size(1 << 14, 1 << 40), None, STARTUP;

        /// Maximum number of bytes per second that are forwarded for all nodes together. If unset, it is
        /// 256 MiB in a closed mesh and 8 MiB in an open one.
        rate_total_bytes_max: Option<u64> = size(1 << 14, 1 << 40), None, STARTUP;
    }

    /// Membership and failure detection (SWIM).
    membership: MembershipSection {
        /// Interval between probes. Shorter periods detect failures sooner and cause more traffic. A failed
        /// member is first suspected after about 1.6 periods, regardless of the size of the mesh. If a probe
        /// is unanswered after half a period, other members are asked to probe indirectly.
        protocol_period: Duration = duration(ms(10), secs(60)), Some("1s"), STARTUP;

        /// Number of members asked to probe a member that did not answer directly. Three are enough to
        /// distinguish a failed member from a bad link, at little cost in traffic.
        indirect_count: usize = count(0, 16, "members"), Some("3"), STARTUP;

        /// Minimum time that a suspected member has to refute the suspicion before it is declared dead. The
        /// actual timeout is longer while few members confirm the suspicion, and grows with the logarithm of
        /// the mesh size.
        suspect_timeout: Duration = duration(ms(20), HOUR), Some("4s"), STARTUP;

        /// Interval between the heartbeats that this node sends to its relays while it is behind a NAT or a firewall.
        /// With a shorter one, the mesh notices sooner that the idle node has failed and publishes the wills of its
        /// devices sooner, and the node sends more. If unset, it is 18 s, or 55 s with `node.metered`. See
        /// docs/reference/networks.md.
        heartbeat_interval: Option<Duration> = duration(HEARTBEAT_INTERVAL_MIN, HEARTBEAT_INTERVAL_MAX), None, STARTUP;
    }

    /// The distributed directory that locates subscribers and providers (Kademlia).
    routing: RoutingSection {
        /// Size of a routing table bucket, and number of nodes that store each record.
        k: usize = count(1, 64, "nodes"), Some("20"), STARTUP;

        /// Number of concurrent requests at the start of a lookup.
        alpha: usize = count(1, 16, "requests"), Some("3"), STARTUP;

        /// Number of disjoint paths that a lookup follows. Four paths need about three times as many requests
        /// as one, but succeed even if one node in five is malicious. One path is enough if the nodes trust
        /// each other.
        paths: usize = count(1, 8, "paths"), Some("1"), STARTUP;

        /// Maximum number of routing table contacts from one public subnet (IPv4 /24, IPv6 /48). A single
        /// bucket holds at most a fifth of this number, and a lookup queries at most two fifths. This limits
        /// Sybil attacks, since ids are cheap to create and addresses are not. If all nodes share one public
        /// subnet, set it to about the number of nodes.
        subnet_max: usize = count(1, 100_000, "contacts"), Some("10"), STARTUP;

        /// Time without a lookup after which a routing table bucket is refreshed.
        refresh_interval: Duration = duration(secs(1), DAY), Some("15m"), STARTUP;
    }

    /// Publish/subscribe messaging.
    pubsub: PubsubSection {
        /// Time for which a topic's subscriber list stays cached after the last publish to it. The directory
        /// keeps cached lists up to date, so this setting does not affect staleness.
        cache_ttl: Duration = duration(ms(100), DAY), Some("5m"), STARTUP;

        /// Interval at which subscriptions and procedures are re-announced. An announcement is valid for
        /// three intervals, so two in a row can be lost.
        announce_interval: Duration = duration(secs(1), secs(16 * 3_600)), Some("20m"), STARTUP;

        /// Maximum number of topics with a cached subscriber list. The least recently used are evicted first.
        max_cache_size: usize = count(1, 1_000_000, "topics"), Some("10000"), STARTUP;

        /// Maximum number of nodes subscribed to one pattern that a publisher sends to directly. Above it,
        /// the subscribers forward messages to each other along a tree, until their number falls to half the
        /// limit. Direct delivery takes only one hop, but needs a connection per subscriber; see
        /// `quic.connections_max`.
        direct_max: usize = count(1, 100_000, "nodes"), Some("64"), STARTUP;

        /// Maximum number of forwarding trees that this node joins as a subscriber. Each tree uses up to
        /// eight connections. For further patterns, publishers send to this node directly. Set it to 0 to
        /// join no trees.
        trees_max: usize = count(0, 1_000, "trees"), Some("8"), STARTUP;

        /// Maximum payload size of a message that is published on this node, by the application or by a client.
        /// Messages from other nodes are received regardless of it. Calls are always limited to 1 MiB.
        payload_bytes_max: usize = size(1 << 20, 1 << 24), Some("1MiB"), STARTUP;

        /// Spelling of the topics and patterns that this node reports to commands, and through the admin API and the
        /// gateway's HTTP, WebSocket and GraphQL APIs. `readable` gives `home.Küche`, and `escaped` gives
        /// `home.K-_c3-_bcche`. Input is accepted in every spelling. A change applies to new requests and
        /// subscriptions.
        topic_spelling: TopicSpelling = Kind::Choice(TopicSpelling::WORDS), Some("readable"), Change::Live;
    }

    /// The outbox and the queues of durable subscriptions.
    durable: DurableSection {
        /// Maximum disk space for all backlogs on this node. They use less if the disk is nearly full. Without a data
        /// directory, they are limited to 32 MiB of memory.
        bytes_max: u64 = size(1 << 16, 1 << 40), Some("1GiB"), Change::Live;

        /// Maximum size of one subscription's backlog on this node, so that an absent subscriber cannot use
        /// all of `durable.bytes_max`. A message counts with its topic, its headers and 64 more bytes.
        backlog_bytes_max: u64 = size(1 << 16, 1 << 40), Some("512MiB"), Change::Live;

        /// Policy for a full backlog. With `refuse`, acknowledged publishing fails and other new messages are
        /// dropped. With `drop-oldest`, the oldest messages make room. With `auto`, durable subscriptions and
        /// captures refuse, and MQTT sessions, links and bridges drop their oldest messages. A subscription may
        /// choose its own policy, unless this is `drop-oldest`.
        when_full: WhenFull = Kind::Choice(WhenFull::WORDS), Some("auto"), Change::Live;

        /// Time after which an unused subscription of this node expires, unless it sets its own. Publishers
        /// store messages for an absent node for this long.
        expiry: Duration = duration(secs(1), secs(3_650 * 86_400)), Some("30d"), Change::Live;

        /// Whether the system clock is reliable enough to date messages. `auto` trusts a hardware clock, or one that
        /// has been set. A node that does not trust its clock takes the time from a peer that does.
        clock: ClockSetting = Kind::Choice(ClockSetting::WORDS), Some("auto"), Change::Restart("the outbox dates its messages from the start of a run");
    }

    /// WebAssembly plugins. The limits apply to each plugin.
    plugins: PluginsSection {
        /// Whether this node runs the plugins that are deployed to it. They need a data directory.
        enabled: bool = Kind::Flag, Some("false"), Change::Live;

        /// Maximum number of plugins that this node runs. Each has its own thread.
        count_max: usize = count(1, 256, "plugins"), Some("16"), Change::Live;

        /// Maximum work for one message, call or tick. A WebAssembly instruction takes about one unit.
        /// For a payload above 64 KiB, the limit grows in proportion, up to 16 times this value.
        fuel_max: u64 = count(1_000, 100_000_000_000, "units of fuel"), Some("100000000"), Change::Live;

        /// Maximum size of a plugin's memory.
        memory_max: usize = size(1 << 16, 1 << 30), Some("32MiB"), Change::Live;

        /// Maximum number of messages that a plugin may emit for one message, call or tick.
        outputs_max: usize = count(1, 10_000, "messages"), Some("64"), Change::Live;

        /// Maximum size of a module.
        module_bytes_max: usize = size(1 << 10, 8 << 20), Some("8MiB"), Change::Live;
    }

    /// Remote procedure calls.
    rpc: RpcSection {
        /// Timeout for calls that do not set their own.
        default_timeout: Duration = duration(ms(1), HOUR), Some("5s"), Change::Live;

        /// Whether to cache replies and reuse them for identical requests. A reply is cached only if its
        /// provider allows it, and only for as long as the provider specifies.
        cache_enabled: bool = Kind::Flag, Some("true"), Change::Live;

        /// Maximum time for which a reply is cached, even if its provider allows longer.
        cache_age_max: Duration = duration(ms(1), DAY), Some("5m"), STARTUP;

        /// Maximum total size of cached replies and their requests, in bytes. The least recently used are
        /// evicted first.
        cache_bytes_max: usize = size(0, 1 << 30), Some("8388608"), STARTUP;

        /// Strategy for choosing a provider when a call does not specify one.
        routing_strategy: RoutingStrategy = Kind::Choice(RoutingStrategy::WORDS), Some("local-first"), Change::Live;
    }

    /// Elections, locks and logs, which a Raft group replicates in each realm.
    platform: PlatformSection {
        /// Ids of the nodes that found the realm's group together, including this one. The list must be
        /// identical on all of them. If empty, a node without seeds founds a group by itself when one is
        /// needed and none exists, and the other nodes join that group.
        founders: Vec<NodeId> = list(rule::FOUNDER, 0, 7), Some(""), STARTUP;

        /// Initial number of nodes in a deployment where every node has seeds, as in Kubernetes. Once that
        /// many nodes know each other and none has ever been in a group, one of them founds the group. Set it
        /// to 0 to disable this.
        founders_expected: usize = count(0, 64, "nodes"), Some("0"), STARTUP;

        /// Target number of voters in a group. Three voters tolerate one failure. Five tolerate two, but make
        /// every command more expensive. An even number tolerates no more failures than the odd number below
        /// it.
        voters: usize = count(1, 7, "voters"), Some("3"), STARTUP;

        /// Whether this node may become a voter. A node without a data directory never votes, because it
        /// would lose acknowledged writes on restart.
        eligible: bool = Kind::Flag, Some("true"), STARTUP;

        /// Time after which an unreachable member is removed from the group, unless it is a voter and no
        /// replacement is available. If another node has caught up, a voter is replaced sooner: within
        /// seconds after a crash, or 15 s after a clean shutdown to allow for a restart. A replaced voter
        /// that returns continues as a non-voter and is first in line for the next vacancy.
        replace_after: Duration = duration(secs(1), DAY), Some("5m"), STARTUP;

        /// Time for which a failed node keeps its locks and election leaderships. The timer restarts when the
        /// group's leader changes. Shorter values speed up failover, but need more messages and make slow
        /// nodes lose their locks more often. Holders also lose their locks if electing a new group leader
        /// takes longer than this.
        session_ttl: Duration = duration(ms(100), secs(60)), Some("1s"), STARTUP;

        /// Timing profile for detecting the failure of the group's leader. `lan` takes about a third of a
        /// second and expects round trips of a few milliseconds. `wan` takes two seconds. `auto` equals `lan`
        /// on a local network, and approaches `wan` as the round trips between the members grow. Either all
        /// nodes of a realm use `wan`, or none.
        timing: GroupTiming = Kind::Choice(GroupTiming::WORDS), Some("auto"), STARTUP;
    }

    /// Shared state: replicated registers, counters, sets and maps that any node can update at any time.
    state: StateSection {
        /// Whether this node stores replicas of shared state for other nodes. Each object is replicated on
        /// five such nodes. Beside a public replica with a disk, a node behind a NAT stores them only if this is
        /// set explicitly.
        keep: bool = Kind::Flag, Some("true"), STARTUP;

        /// Maximum memory for the shared state of one realm, in bytes. At the limit, the node rejects updates
        /// that would use more.
        memory_max: usize = size(1 << 20, 1 << 40), Some("268435456"), STARTUP;

        /// Maximum disk space for the retained values of one realm that exceed 64 KiB, in bytes. At the limit,
        /// the node rejects values that would use more. A node without a data directory holds them in memory, up
        /// to `state.memory_max` if that is less.
        disk_max: DiskBytes = size(1 << 20, 1 << 40), Some("1073741824"), STARTUP;

        /// Acknowledges a retained value before it is synced to the disk, which then happens within about 15 s. This
        /// spares an SD card a page for each value, but a power cut can lose the values of those seconds.
        defer_retained_sync: bool = Kind::Flag, Some("false"), STARTUP;

        /// Maximum time that a stopping or leaving node spends handing its shared state, retained values and outbox
        /// over to the remaining nodes. A gateway first spends up to half as long on its sessions. Configure your
        /// process supervisor to wait 30 s longer than this before it kills the process.
        handover_timeout: Duration = duration(secs(1), DAY), Some("30s"), Change::Live;
    }

    /// Access control, certificates and trusted proxies.
    security: SecuritySection {
        /// TOML file with the access policy, which grants the rights to publish, subscribe, call and so on.
        /// Anything that it does not allow is denied, including to this node. If unset, everything is
        /// allowed. The file is reloaded when it changes. If the new version is invalid, the old policy stays
        /// in force and `macula_ctl status` shows the error. See docs/reference/policy.md.
        policy_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Whether the node enforces the policy that an operator deploys to the mesh with `macula_ctl authz
        /// deploy`. That policy then takes the place of `policy_file`. See docs/reference/policy.md.
        policy_from_mesh: bool = Kind::Flag, Some("false"), Change::Live;

        /// Validity period of the certificates that this node issues, if it holds the key of the mesh's
        /// authority. Nodes renew their certificates automatically after two thirds of this period. See
        /// docs/reference/mesh.md for the related timings.
        certificate_life: Duration = duration(secs(1), secs(3_650 * 86_400)), Some("30d"), STARTUP;

        /// Time after a member's certificate expires during which this node still renews it, if this node
        /// holds the key of the mesh's authority. After that, the member needs a new ticket. If unset, there
        /// is no limit, and only revocation removes a member.
        renewal_grace: Option<Duration> = duration(secs(0), secs(3_650 * 86_400)), None, STARTUP;

        /// File whose first line is the passphrase that encrypts the authority's key on this node. If unset,
        /// an encrypted key must be unlocked with `macula_ctl cert unlock` after every start.
        passphrase_file: Option<PathBuf> = Kind::Path, None, STARTUP;

        /// Addresses or networks of the reverse proxies in front of the gateway and the admin API, such as
        /// `127.0.0.1` or `10.0.0.0/8`. Limits, logs and client lists use the client address that these
        /// proxies report. A connection from a trusted proxy is never treated as local.
        trusted_proxies: Vec<IpRange> = list(rule::IP_RANGE, 0, 64), Some(""), Change::Live;

        /// Header from which to read the client address reported by a trusted proxy. The proxy must set this
        /// header or append to it. The other headers are ignored, because proxies pass them through from the
        /// client unchanged.
        forwarded_header: ForwardedHeader = Kind::Choice(ForwardedHeader::WORDS), Some("x-forwarded-for"), Change::Live;
    }

    /// Discovery of the node's first peers.
    bootstrap: BootstrapSection {
        /// Nodes to contact in order to join the mesh. If a host name has several addresses, all of them are
        /// tried. A domain without a port, such as `example.org`, is resolved through the DNS SRV records of
        /// `_macula._udp.example.org`. `MACULA_SEEDS` is an alias for this key's environment variable, and
        /// takes precedence if both are set. A node without seeds waits for others to contact it.
        seeds: Vec<Seed> = list(rule::SEED, 0, 64), Some(""), Change::Live;

        /// DNS servers for resolving SRV records and their targets, such as `127.0.0.1:8600` for a local
        /// Consul agent. If empty, the system's servers are used.
        dns_servers: Vec<SocketAddr> = list(rule::DNS_SERVER, 0, 4), Some(""), STARTUP;

        /// Whether to discover nodes on the local network, and be discoverable, by multicast on UDP port
        /// 4100. Routers do not forward these packets. Two nodes discover each other if they share a protocol
        /// in `quic.alpn` and either a realm or a certificate authority. Discovered nodes still authenticate
        /// in the handshake.
        multicast: bool = Kind::Flag, Some("false"), SOCKET;

        /// Ticket from `macula_ctl invite` for joining a closed mesh. On its first start with the ticket, the
        /// node obtains a certificate from the node that issued the ticket, and then uses the ticket's
        /// addresses as seeds. See docs/reference/mesh.md.
        ticket: Option<Ticket> = Kind::Text(rule::TICKET), None, Change::Restart("it is used when the node starts");

        /// Whether a node without a certificate starts at once, and presents its `ticket` until it gets one. It then
        /// restarts. Meanwhile, it talks to no other node, keeps its exported messages, and serves its clients without the
        /// mesh's policy. Otherwise the start fails after 30 s.
        enrol_in_background: bool = Kind::Flag, Some("false"), STARTUP;
    }

    /// Tunnels over TCP, for nodes whose network blocks UDP. See docs/reference/networks.md.
    tunnel: TunnelSection {
        /// Whether this node accepts tunnels, and opens them to peers that do not answer over UDP. It accepts
        /// them on the TCP port with the address and number of its UDP port, unless that is a loopback
        /// address. In a closed mesh, the gateway's HTTP listeners also accept them. Outgoing tunnels use the
        /// proxy in `HTTPS_PROXY`. A certificate request may use a tunnel even if this is off.
        enabled: bool = Kind::Flag, Some("true"), SOCKET;

        /// Further TCP addresses on which to accept tunnels, with or without TLS. Peers try port 443, which
        /// most firewalls and proxies allow, so `:443` is the usual value. An address that cannot be bound
        /// causes a warning.
        listen: Vec<SocketAddr> = list(rule::TCP_LISTEN, 0, 8), Some(""), SOCKET;
    }

    /// Restart policy for the node's internal tasks.
    supervision: SupervisionSection {
        /// Maximum number of times that a failed task is restarted within `restart_window`. After one more
        /// failure, the task stays down and the node reports itself as unhealthy.
        restarts_max: u32 = count(0, 1_000, "restarts"), Some("5"), STARTUP;

        /// Time window over which restarts count towards `restarts_max`.
        restart_window: Duration = duration(ms(100), HOUR), Some("10s"), STARTUP;

        /// Whether the node starts even if a listener of its gateway or console cannot open, or lacks one of its files.
        /// It then keeps trying, and `health` names the cause. An unusable users file or client CA admits no client.
        partial_start: bool = Kind::Flag, Some("false"), Change::Live;
    }

    /// Logging and tracing.
    log: LogSection {
        /// Log filter: a default level, optionally followed by levels for individual modules. `macula_ctl`
        /// prepends `openraft=off` unless the filter is already more restrictive, because that library logs
        /// many warnings per second while a member is down. Use `info,openraft=warn` to see them.
        level: String = Kind::LogFilter, Some("info"), Change::Live;

        /// Format of log lines: human-readable text or JSON.
        format: LogFormat = Kind::Choice(LogFormat::WORDS), Some("text"), Change::Restart("the log is opened when the process starts");

        /// OpenTelemetry collector that receives the spans of messages and calls, as OTLP over HTTP. If
        /// unset, no spans are exported. Requires the `otel` feature. All traces are sampled unless
        /// `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` specify otherwise. See docs/reference/monitoring.md.
        traces: Option<String> = Kind::Text(rule::COLLECTOR), None, Change::Restart("the log is opened when the process starts");
    }

    /// The admin API and web console, served on a Unix socket and over HTTP.
    admin: AdminSection {
        /// Path of the admin socket, at most 107 bytes long (103 on macOS). If unset, it is
        /// `$XDG_RUNTIME_DIR/macula/NAME.sock`. Without that variable, it is `macula/run/NAME.sock` under
        /// `$XDG_STATE_HOME`, under `~/.local/state`, or, without `$HOME`, under `$TMPDIR` or `/tmp`. On
        /// Windows, it is `%LOCALAPPDATA%\macula\run\NAME.sock`, a file that names a pipe. If the socket is
        /// elsewhere, the node creates a link to it at this fallback location, so that `macula_ctl nodes` and
        /// `--node NAME` find it from any session of the same user. If several nodes have the same name, later
        /// links are named `NAME-2.sock` and so on.
        socket: Option<PathBuf> = Kind::Path, None, SOCKET;

        /// Listen address of the web console and the admin API, such as `127.0.0.1:8080`. A bare port listens
        /// on loopback only, and port 0 picks a free port. Remote clients are served over HTTPS. If unset,
        /// there is no listener until `macula_ctl console` opens one. See docs/reference/console.md for authentication.
        http: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Host names under which browsers reach the console and the gateway, such as `macula.example.org`.
        /// `localhost` and IP addresses need not be listed. To prevent DNS rebinding attacks, requests for
        /// any other name require a token, password or certificate.
        http_names: Vec<String> = list(rule::HOST, 0, 16), Some(""), Change::Live;

        /// Certificate chain for HTTPS (PEM or DER), reloaded when it changes. If unset, the node generates a
        /// self-signed certificate, which browsers do not trust, and stores it as `https.pem` in its data
        /// directory.
        https_cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Unencrypted private key for `https_cert_file`. If unset, the key is read from the certificate
        /// file.
        https_key_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Access that the operators of a closed mesh have to this node from other members, with
        /// `--site`, the console, `clients --gateway` or `plugin logs --from`. `read` lets them look, `change`
        /// also lets them make changes, which are logged, and `off` refuses them. In an open mesh, the key
        /// applies only if it is set. See docs/reference/remote-admin.md.
        remote: RemoteAdmin = Kind::Choice(RemoteAdmin::WORDS), Some("read"), Change::Live;

        /// Whether viewers of this node, such as Prometheus, may read the metrics of other sites through it.
        /// Otherwise only operators may. See docs/reference/monitoring.md.
        site_metrics: bool = Kind::Flag, Some("false"), Change::Live;
    }

    /// TCP services that other members can reach through this node. See docs/reference/forwarding.md.
    forward: ForwardSection {
        /// Services that this node offers, such as `ssh=127.0.0.1:22` or `inverter=192.168.1.50:80`. A bare
        /// port means loopback. Removing a service, or changing its address, ends its connections.
        services: Vec<ServiceSetting> = list(rule::SERVICE, 0, 256), Some(""), Change::Live;

        /// Whether a remote change may add a service or change its address, and so reach any host that this
        /// node can. This key can only be changed at the site itself.
        remote_additions: bool = Kind::Flag, Some("false"), Change::Live;
    }

    /// The gateway for MQTT, HTTP and WebSocket clients such as devices, scripts and web pages. See
    /// docs/reference/gateway.md for setup and authentication.
    gateway: GatewaySection {
        /// Listen address for HTTP and WebSocket clients, such as `0.0.0.0:8081`. A bare port listens on
        /// loopback only, and port 0 picks a free port. If unset, the listener is disabled.
        http: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Listen address for HTTP and WebSocket clients over TLS.
        http_tls: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Listen address for MQTT 3.1.1 and 5 clients, such as `0.0.0.0:1883` (the standard port). Traffic
        /// on this listener is unencrypted, including passwords.
        mqtt: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Listen address for MQTT over TLS, such as `0.0.0.0:8883`.
        mqtt_tls: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Dedicated listen address for MQTT over WebSocket. The HTTP listeners also serve it at the path
        /// `/mqtt`.
        mqtt_ws: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Additional listeners, such as `mqtt 127.0.0.1:1884 anonymous`. Each has a protocol (`http`,
        /// `http_tls`, `mqtt`, `mqtt_tls`, `mqtt_ws` or `mqtt_ws_tls`), an address, and optionally the only
        /// authentication methods that it accepts: `anonymous`, `password` and `certificate`. With
        /// `require_certificate`, clients also need a valid certificate. Changing an entry closes its
        /// connections.
        listeners: Vec<ListenerSetting> = list(rule::LISTENER, 0, 64), Some(""), Change::Live;

        /// Clients that may connect without a password: those on this machine (`local`), all (`always`) or
        /// none (`never`). A policy refers to them as `user:anonymous`.
        anonymous: Anonymous = Kind::Choice(Anonymous::WORDS), Some("local"), Change::Live;

        /// Whether a client whose user name is not in the users file counts as anonymous, where such clients may connect.
        /// Without a users file, that is always so.
        ignore_unknown_users: bool = Kind::Flag, Some("false"), Change::Live;

        /// File of users and password hashes in `mosquitto_passwd` format, as written by
        /// `macula_ctl user add`. It is reloaded when it changes, and a configured file must exist and be
        /// readable. If unset, the optional file `users` in the data directory is used.
        users_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// File that defines links to other meshes, with one TOML table per link. It is reloaded when it
        /// changes. If unset, it is `links.toml` in the data directory. See docs/reference/links.md.
        links_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Certificate chain for the TLS listeners (PEM or DER), reloaded when it changes. If unset, the web
        /// console's certificate is used; see `admin.https_cert_file`.
        cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Unencrypted private key for `cert_file`. If unset, the key is read from the certificate file.
        key_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Additional certificate chain with an RSA key (PEM or DER), for clients that cannot use the main
        /// certificate, such as Tasmota on an ESP8266. It is reloaded when it changes. If unset, only a
        /// self-signed main certificate has an RSA counterpart, which the node generates.
        rsa_cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Unencrypted private key for `rsa_cert_file`. If unset, the key is read from the certificate file.
        rsa_key_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Maximum size of the data in a TLS record sent to an MQTT client, in bytes. Lower it for devices that
        /// have a small TLS buffer and do not request smaller records. It applies to new connections.
        mqtt_tls_record_bytes_max: usize = size(512, 16_384), Some("16384"), Change::Live;

        /// Maximum size of the data in a TLS record sent by the HTTP and WebSocket listeners, in bytes. See
        /// `mqtt_tls_record_bytes_max`.
        http_tls_record_bytes_max: usize = size(512, 16_384), Some("16384"), Change::Live;

        /// Certificate authorities for client certificates (PEM or DER). A client with a valid certificate
        /// needs no password, and the certificate's common name is its user name. If unset, client
        /// certificates are not used.
        client_ca_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Revocation lists for client certificates (PEM or DER), reloaded when they change. Clients with a
        /// revoked certificate are rejected and disconnected. Lists in `client_ca_file` apply too.
        client_crl_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// Origins of the web pages that may use the HTTP listeners from a browser, such as
        /// `https://home.example.org`. `*` allows all origins. Pages served by the node itself are always
        /// allowed.
        origins: Vec<String> = list(rule::ORIGIN, 0, 64), Some(""), Change::Live;

        /// Maximum number of concurrently connected clients. Further connections are refused. The number of
        /// persistent sessions is limited to ten times this value.
        clients_max: usize = count(1, 1_000_000, "clients"), Some("10000"), Change::Live;

        /// Maximum total number of subscriptions across all clients. Further subscriptions are refused.
        subscriptions_max: usize = count(1, 100_000_000, "subscriptions"), Some("500000"), Change::Live;

        /// Whether to announce thousands of filters with a common prefix as one. A gateway in a mesh needs this
        /// beyond about 20,000 dissimilar filters. Other nodes then send it all messages with that prefix.
        merge_filters: bool = Kind::Flag, Some("false"), Change::Live;

        /// Percentage of the connections, persistent sessions, subscriptions and queue memory not taken by
        /// other users that a single user may take. Lower it if users do not trust each other. At 100, one
        /// user can exhaust these resources.
        user_share_percent: usize = count(1, 100, "percent"), Some("90"), Change::Live;

        /// Maximum number of messages queued in memory for one client. When the queue is full, the oldest
        /// messages that need no acknowledgement are dropped first. A persistent MQTT session then continues its
        /// queue on disk, and other clients lose new messages. `macula_ctl clients` shows the number of drops.
        queue_messages_max: usize = count(1, 10_000_000, "messages"), Some("10000"), Change::Live;

        /// Maximum total size of the messages queued for one client, in bytes. Overflow is handled as for
        /// `queue_messages_max`.
        queue_bytes_max: usize = size(1 << 16, 1 << 40), Some("67108864"), Change::Live;

        /// Maximum memory for all client queues together, in bytes. A message that is in several queues
        /// counts once. Near the limit, long queues and those of offline clients drop messages first.
        queue_total_bytes_max: usize = size(1 << 20, 1 << 40), Some("268435456"), Change::Live;

        /// Maximum disk space for the messages that persistent MQTT sessions cannot queue in memory, in bytes. One
        /// session may use half of what the others leave free, and then drops its oldest messages.
        queue_disk_bytes_max: DiskBytes = size(0, 1 << 40), Some("1073741824"), Change::Live;

        /// Maximum number of messages per second from one client, with bursts of up to five seconds' worth.
        /// Above the limit, the gateway briefly stops reading from the client's connection without closing
        /// it, and rejects individual HTTP requests.
        rate_messages_max: usize = count(1, 100_000_000, "messages"), Some("1000000"), Change::Live;

        /// Maximum number of message bytes per second from one client. It is enforced like
        /// `rate_messages_max`.
        rate_bytes_max: usize = size(1 << 20, 1 << 40), Some("1073741824"), Change::Live;

        /// Whether an MQTT subscription is granted if the policy allows only some of its topics. The client then
        /// receives only those. Otherwise the subscription is refused. See docs/reference/policy.md.
        filter_subscriptions: bool = Kind::Flag, Some("true"), Change::Live;

        /// Whether an MQTT subscription is acknowledged as granted although the policy allows its user none of its
        /// topics, as in mosquitto. The gateway logs the denial and discards the subscription. It has no effect if
        /// `filter_subscriptions` is false.
        acknowledge_forbidden_subscriptions: bool = Kind::Flag, Some("false"), Change::Live;

        /// Maximum time for which the subscriptions and queued messages of a disconnected client are
        /// retained.
        session_expiry_max: Duration = duration(secs(1), secs(3_650 * 86_400)), Some("3650d"), Change::Live;
    }

    /// A site's own topics, client identifiers and retained values. See docs/reference/scopes.md.
    scope: ScopeSection {
        /// Whether the gateway's clients have a namespace of their own, which they share only with the nodes that
        /// have the same `name`. The rest of the mesh sees only the topics that are exported or shared.
        enabled: bool = Kind::Flag, Some("false"), STARTUP;

        /// Name of the scope. If unset, it is the name that `invite --scope` has put into the node's
        /// certificate, or else it comes from `name_from`.
        name: Option<String> = Kind::Text(rule::NODE_NAME), None, STARTUP;

        /// Source of the name until the node's certificate has one: `node.name`, the first label of the host name, or the
        /// board's serial number. The last two need Linux, and are converted to lower case.
        name_from: NameSource = Kind::Choice(NameSource::WORDS), Some("node"), STARTUP;

        /// Topic under which the mesh knows all scopes. With the default, the topic `door` of the scope `van` is
        /// `sites/van/door`.
        prefix: String = Kind::Text(rule::TOPIC), Some("sites"), STARTUP;

        /// Filters for the topics whose messages and retained values the rest of the mesh may receive.
        export: Vec<String> = list(rule::FILTER, 0, 64), Some(""), STARTUP;

        /// Time for which exported messages are collected, so that they share their packets. A power cut loses the
        /// QoS 0 messages that are waiting.
        export_delay: Duration = duration(secs(0), secs(60)), Some("0s"), STARTUP;

        /// Filters for the exported topics whose messages never wait for `export_delay`. Each takes the waiting ones
        /// with it.
        urgent: Vec<String> = list(rule::FILTER, 0, 64), Some(""), STARTUP;

        /// Filters for the topics on which the rest of the mesh may publish to this scope.
        import: Vec<String> = list(rule::FILTER, 0, 64), Some(""), STARTUP;

        /// Filters for the topics and procedures that belong to the whole mesh, and get no prefix. They take
        /// precedence over `export` and `import`.
        shared: Vec<String> = list(rule::FILTER, 0, 64), Some(""), STARTUP;
    }

    /// The messages by which a server follows its sites. See docs/reference/provisioning.md.
    fleet: FleetSection {
        /// Whether the node publishes its administrative changes on `sites/NAME/$fleet/audit`, and the changes of its
        /// health on `sites/NAME/$fleet/health`. A scope exports both.
        report: bool = Kind::Flag, Some("false"), STARTUP;

        /// Whether the node follows the health of the other sites, and its gateway has a topic `$SYS/sites/NAME` for each.
        monitor: bool = Kind::Flag, Some("false"), STARTUP;

        /// Time for which a site must be silent before its topic says `offline`.
        offline_after: Duration = duration(secs(1), secs(30 * 86_400)), Some("2m"), Change::Live;

        /// Whether the node publishes the wills of a missing site on exported and shared topics. Set it at the servers.
        wills: bool = Kind::Flag, Some("false"), STARTUP;

        /// Whether this node's captures store the sites' `$fleet` reports even if their patterns do not name that level.
        capture_reports: bool = Kind::Flag, Some("true"), STARTUP;

        /// Whether the full backlog of a site's durable subscription may make this node refuse publishers. If not, it drops
        /// its oldest messages, so that no site can hold up the messages for the others.
        sites_may_refuse: bool = Kind::Flag, Some("true"), Change::Live;

        /// Whether this site keeps its own gateway listeners, and ignores those of the fleet file. `fleet join` sets this for a
        /// board that has any. The fleet file can turn it off.
        keep_listeners: bool = Kind::Flag, Some("false"), Change::Live;
    }

    /// The [export](history.md#export) of a log to a time-series database.
    history: HistorySection {
        /// Address to which the node posts the log's messages as InfluxDB line protocol. Each new address gets the whole log.
        export_url: Option<String> = Kind::Text(rule::DATABASE), None, Change::Live;

        /// Name of the exported log, in the node's first realm.
        export_log: String = Kind::Text(rule::LOG_NAME), Some("readings"), Change::Live;

        /// TOML file with the database's `token`, or with a `username` and a `password`. It is read again after each failure.
        credentials_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// PEM file with the database's certificate or that of its CA. By default, the system's CAs are trusted.
        certificate_file: Option<PathBuf> = Kind::Path, None, Change::Live;
    }
}

/// Returns the index of a key in [`KEYS`].
pub(crate) fn key_index(name: &str) -> Option<usize> {
    KEYS.iter().position(|key| key.name == name)
}
