//! The schema: every key once, with its type, default, range, reason, and whether it may change at run time.
//!
//! The table below is the only place that names the keys. Parsing, validation, environment variables, the list
//! with sources and the reference page all follow from it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use macula_proto::{NodeId, Realm};

use super::field::{
    Anonymous, Field, ForwardedHeader, GroupTiming, LogFormat, NodeIdSetting, RoutingStrategy,
};
use super::ip_range::IpRange;
use super::key::{Change, Key};
use super::rule;
use super::tag::Tag;
use super::value::{Kind, Rule, Value};
use crate::bootstrap::Seed;
use crate::mesh::Ticket;
use crate::tags;

/// `doc`, type, kind, default, change → the section structs, [`KEYS`] and [`Sections`].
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

        /// All settings, by section.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub struct Sections {
            $( $(#[doc = $section_doc])+ pub $section: $Section, )+
        }

        /// Every key there is, in the order of the reference page.
        pub const KEYS: &[Key] = &[$($(
            Key {
                name: concat!(stringify!($section), ".", stringify!($field)),
                kind: $kind,
                default: $default,
                doc: concat!($($doc, "\n"),+),
                change: $change,
            },
        )+)+];

        /// What each section is about.
        pub(crate) const SECTIONS: &[(&str, &str)] =
            &[$((stringify!($section), concat!($($section_doc, "\n"),+))),+];

        impl Sections {
            /// Takes one value for each of [`KEYS`], in that order.
            pub(crate) fn from_values<'a>(values: impl Iterator<Item = &'a Value>) -> Self {
                let mut values = values;
                Self { $( $section: $Section { $( $field: next(&mut values), )+ }, )+ }
            }
        }
    };
}

fn next<'a, T: Field>(values: &mut impl Iterator<Item = &'a Value>) -> T {
    values
        .next()
        .and_then(T::from_value)
        .expect("a key's kind yields its field's type: a test tries them all")
}

const fn span(min: Duration, max: Duration) -> Kind {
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

const IDENTITY: Change = Change::Restart("it is part of who the node is");
const SOCKET: Change = Change::Restart("sockets are bound when the node starts");
const LAYER: Change = Change::Restart("it is read when the node starts");

schema! {
    /// Who this node is, and where.
    node: NodeSection {
        /// The id that this node must have. An id is the hash of the node's key, so it cannot be chosen: `auto`
        /// takes the id of the key, and any other value is compared with it at the start. A difference is an error.
        /// Use it where a lost or swapped key file must not go unnoticed.
        id: NodeIdSetting = Kind::Text(rule::NODE_ID), Some("auto"), IDENTITY;

        /// A name for people. Every member sees it beside the node's id if an operator chose one. It proves
        /// nothing, as any node can have any name. It also names the default data directory and admin socket, so
        /// nodes of one user on one machine need different names.
        name: String = Kind::Text(rule::NODE_NAME), Some("node"), IDENTITY;

        /// The address and UDP port to listen at. The default takes IPv6 and IPv4; `0.0.0.0:4000` is IPv4 alone. If
        /// no address was chosen and the port is taken, the node takes one of the next ports and keeps it. Port 0
        /// picks a free one.
        address: SocketAddr = Kind::Text(rule::LISTEN), Some("[::]:4000"), SOCKET;

        /// The addresses at which others reach this node, if they differ from where it listens, as behind a NAT or in
        /// a container. Empty: those from which this machine reaches other networks, also when they change.
        advertise: Vec<SocketAddr> = list(rule::ADVERTISED, 0, 8), Some(""), SOCKET;

        /// Where the node keeps its key, what it knows of its peers, and its part of groups. Unset:
        /// `$XDG_STATE_HOME/macula/NAME`, else `~/.local/state/macula/NAME`. Each running node needs its own.
        data_dir: Option<PathBuf> = Kind::Path, None, IDENTITY;

        /// The realms that this node is in. Realms isolate topics, procedures and state from each other.
        realms: Vec<Realm> = list(rule::REALM, 1, 64), Some("default"), IDENTITY;

        /// What the node says about itself, for every member to see: small words such as `zone=eu-west` or
        /// `role=edge`. Names and values have at most 512 bytes in all, since they travel with the news of
        /// membership.
        tags: Vec<Tag> = list(rule::TAG, 0, tags::COUNT_MAX), Some(""), Change::Live;
    }

    /// The encrypted transport between nodes.
    quic: QuicSection {
        /// The application protocols of the TLS handshake, the preferred one first. Peers must share one, so names
        /// of your own keep meshes apart that can reach each other.
        alpn: Vec<String> = list(rule::ALPN, 1, 8), Some("macula/1"), SOCKET;

        /// The certificate chain to show. Unset: a self-signed one is made from the key. This file and the next
        /// three are read again when they change. docs/CERTIFICATES.md shows how to make them. Setting or unsetting
        /// it needs a restart; changing it to another file does not.
        cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The node's private key (Ed25519, PKCS#8). If no certificate is configured, a missing file is made at the
        /// first start. Unset: `node.key` in the data directory. A running node with `cert_file` can switch to another
        /// file with the same key. Another key is another node, and needs a restart.
        key_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The certificates of the authorities. Every peer's chain must lead to one of them. Unset: open mode, in
        /// which any peer that proves its own key may connect.
        ca_file: Option<PathBuf> = Kind::Path, None, SOCKET;

        /// Lists of certificates that the authorities revoked. Connections of a revoked peer are closed.
        crl_file: Option<PathBuf> = Kind::Path, None, SOCKET;

        /// How long the TLS handshake and the hello may take together, on either side. Five seconds outlast two
        /// lost packets on a slow link.
        handshake_timeout: Duration = span(ms(100), secs(60)), Some("5s"), LAYER;

        /// How long a stream that a peer opened may stay without its first frame.
        stream_timeout: Duration = span(ms(100), HOUR), Some("5s"), LAYER;

        /// A connection without application frames is closed after this time. Pings do not count.
        idle_timeout: Duration = span(secs(1), DAY), Some("60s"), LAYER;

        /// How often a quiet connection is pinged, so that NATs and firewalls remember it. A peer that is silent
        /// for 2.5 times as long counts as gone.
        keep_alive: Duration = span(ms(100), HOUR), Some("30s"), LAYER;

        /// Maximum number of live connections. Beyond it, the least recently used one without work is closed. Each
        /// costs a few hundred KiB under load.
        connections_max: usize = count(1, 10_000, "connections"), Some("100"), LAYER;

        /// Largest UDP payload that path discovery tries. Larger packets cost less for each byte, where the network
        /// carries them. Beyond 6552 the kernel's segmentation offload no longer takes ten at once.
        mtu_max: u16 = size(1_200, 6_552), Some("6500"), LAYER;
    }

    /// Who is alive (SWIM).
    membership: MembershipSection {
        /// How often a member is probed. A dead one is first noticed after about 1.6 periods, whatever the size of
        /// the mesh. After half a period without an answer, others are asked to probe the member as well.
        protocol_period: Duration = span(ms(10), secs(60)), Some("1s"), LAYER;

        /// How many others are asked to probe a member that did not answer. Three tell a dead member from a bad
        /// link, for little traffic.
        indirect_count: usize = count(0, 16, "members"), Some("3"), LAYER;

        /// Shortest time that a suspected member has to refute before it counts as dead. The time is longer while
        /// few members agree, and grows with the logarithm of the number of members.
        suspect_timeout: Duration = span(ms(20), HOUR), Some("4s"), LAYER;
    }

    /// The directory that finds subscribers and providers (Kademlia).
    routing: RoutingSection {
        /// How many nodes a bucket of the routing table holds, and how many nodes store a record.
        k: usize = count(1, 64, "nodes"), Some("20"), LAYER;

        /// How many nodes a lookup asks at once at its beginning.
        alpha: usize = count(1, 16, "requests"), Some("3"), LAYER;

        /// How many disjoint paths a lookup takes. Each costs requests of its own: four paths take about three
        /// times as many as one, and find what they look for even if one node in five lies. One is enough among
        /// nodes that trust each other.
        paths: usize = count(1, 8, "paths"), Some("1"), LAYER;

        /// Maximum number of contacts of one public subnet (IPv4 /24, IPv6 /48) in the routing table. A bucket
        /// holds a fifth of that, and a lookup asks two fifths. Ids are free, addresses are not. A mesh whose nodes
        /// are all in one public subnet needs about as many as it has nodes.
        subnet_max: usize = count(1, 100_000, "contacts"), Some("10"), LAYER;

        /// How often a bucket of the routing table is refreshed if nothing was looked up in it.
        refresh_interval: Duration = span(secs(1), DAY), Some("15m"), LAYER;
    }

    /// Publish and subscribe.
    pubsub: PubsubSection {
        /// How long the subscribers of a topic are remembered after the last message to it. The directory keeps a
        /// list that is in use current, so this is no bound on staleness.
        cache_ttl: Duration = span(ms(100), DAY), Some("5m"), LAYER;

        /// How often subscriptions and procedures are announced again. An announcement is good for three times as
        /// long, so that two misses do no harm.
        announce_interval: Duration = span(secs(1), secs(16 * 3_600)), Some("20m"), LAYER;

        /// Maximum number of topics whose subscribers are remembered. The least recently used ones go first.
        max_cache_size: usize = count(1, 1_000_000, "topics"), Some("10000"), LAYER;

        /// Maximum number of nodes with one pattern to which a publisher sends each message itself. If more
        /// subscribe, they pass messages on among themselves in a tree, until only half as many are left. Sending
        /// directly takes one hop, and a connection for each subscriber, of which a node keeps
        /// `quic.connections_max`.
        direct_max: usize = count(1, 100_000, "nodes"), Some("64"), LAYER;

        /// Maximum number of such trees that this node joins as a subscriber. Each takes up to eight connections.
        /// Publishers send it the messages of further ones directly. 0: it joins none.
        trees_max: usize = count(0, 1_000, "trees"), Some("8"), LAYER;
    }

    /// Calls.
    rpc: RpcSection {
        /// How long a call may take if its caller sets no deadline.
        default_timeout: Duration = span(ms(1), HOUR), Some("5s"), Change::Live;

        /// Whether this node caches answers for as long as their provider allows, and uses them for the same request.
        /// No other answers are cached.
        cache_enabled: bool = Kind::Flag, Some("true"), Change::Live;

        /// Maximum time for which an answer is cached, whatever its provider says.
        cache_age_max: Duration = span(ms(1), DAY), Some("5m"), LAYER;

        /// Room for cached answers and their requests. The least recently used ones go first.
        cache_bytes_max: usize = size(0, 1 << 30), Some("8388608"), LAYER;

        /// How a provider is chosen if the caller names no strategy.
        routing_strategy: RoutingStrategy = Kind::Choice(RoutingStrategy::WORDS), Some("local-first"), Change::Live;
    }

    /// Coordination: elections, locks and logs, kept by a group of nodes in each realm.
    platform: PlatformSection {
        /// The ids of the nodes that found the realm's group together, this one among them. The list must be the
        /// same at each of them. Empty: a node without seeds founds a group alone when one is needed and none is
        /// found, and all others join it.
        founders: Vec<NodeId> = list(rule::FOUNDER, 0, 7), Some(""), LAYER;

        /// How many nodes there are at first, if each of them has seeds, as in Kubernetes: once all of them know each
        /// other, and none was ever in a group, one of them founds it. 0: none does.
        founders_expected: usize = count(0, 64, "nodes"), Some("0"), LAYER;

        /// How many voters a group wants. Of three, one may be lost; of five, two, and each command costs more. An
        /// even number survives no more losses than the odd one below it.
        voters: usize = count(1, 7, "voters"), Some("3"), LAYER;

        /// Whether this node may become a voter. A node without a data directory never does, since it would forget
        /// what it acknowledged.
        eligible: bool = Kind::Flag, Some("true"), LAYER;

        /// After this time without a sign of life, a member of the group is forgotten, unless it has a vote and
        /// nobody can take its place. Voters are replaced earlier if another node has caught up: within seconds
        /// when they die, and after 15 s when they are stopped in order, so that they can be started again. A voter
        /// that returns goes on without a vote, and is the next replacement.
        replace_after: Duration = span(secs(1), DAY), Some("5m"), LAYER;

        /// How long an election or a lock stays with a node that has died, counted anew when the group's leader
        /// changes. With a shorter time, the group needs more messages, and nodes that are merely slow lose what they
        /// hold more often. Holders also lose it if replacing the group's leader takes longer than this.
        session_ttl: Duration = span(ms(100), secs(60)), Some("1s"), LAYER;

        /// How fast a group notices that its leader is gone: `lan` takes a third of a second and expects answers
        /// within some milliseconds, `wan` takes two seconds. It must be the same at all nodes of a realm.
        timing: GroupTiming = Kind::Choice(GroupTiming::WORDS), Some("lan"), LAYER;
    }

    /// Shared state: registers, counters, sets and maps that every node may change at any moment.
    state: StateSection {
        /// Whether this node keeps shared state for others. Each object is on five such nodes.
        keep: bool = Kind::Flag, Some("true"), LAYER;

        /// Room in memory for the shared state of a realm. Past it, this node refuses what would add to it.
        memory_max: usize = size(1 << 20, 1 << 40), Some("268435456"), LAYER;

        /// How long a node that stops or leaves may take to hand its shared state and retained values over to the
        /// remaining nodes. Allow the process 30 s more than this before it is killed.
        handover_timeout: Duration = span(secs(1), DAY), Some("30s"), Change::Live;
    }

    /// Who may do what.
    security: SecuritySection {
        /// The policy: a TOML file that says who may publish, subscribe, call and so on. What it does not allow is
        /// forbidden, to this node as well. Unset: everybody may do everything. The file is read again when it changes;
        /// one with a mistake changes nothing, and `macula_ctl status` says why. docs/POLICY.md shows how to write one.
        policy_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// How long certificates last that this node issues, if it holds the key of its mesh's authority. Their nodes
        /// renew them by themselves, from two thirds of this time on. docs/MESH.md has all other times.
        certificate_life: Duration = span(secs(1), secs(3_650 * 86_400)), Some("30d"), LAYER;

        /// How long after a member's certificate has expired this node still renews it, if it holds the key of its mesh's
        /// authority. After that, the member needs a new ticket. Unset: no limit, so a member stays one until it is revoked.
        renewal_grace: Option<Duration> = span(secs(0), secs(3_650 * 86_400)), None, LAYER;

        /// A file whose first line is the passphrase under which this node keeps the authority's key, if it holds that.
        /// Without it, `macula_ctl cert unlock` asks for the passphrase after each start.
        passphrase_file: Option<PathBuf> = Kind::Path, None, LAYER;

        /// The reverse proxies in front of the gateway and the admin API: addresses or networks, as in `127.0.0.1` or
        /// `10.0.0.0/8`. Limits, logs and client lists use the client address that these proxies report. A connection
        /// from one of them never counts as local.
        trusted_proxies: Vec<IpRange> = list(rule::IP_RANGE, 0, 64), Some(""), Change::Live;

        /// The header in which trusted proxies report the client's address. The proxy must set it or append to it.
        /// The other headers are not read, because proxies pass them on as the client sent them.
        forwarded_header: ForwardedHeader = Kind::Choice(ForwardedHeader::WORDS), Some("x-forwarded-for"), Change::Live;
    }

    /// How a node finds its first peers.
    bootstrap: BootstrapSection {
        /// Nodes to contact first. A host name may stand for several nodes: all of its addresses are tried.
        /// A domain without a port, such as `example.org`, stands for the nodes that its DNS SRV records name, which are
        /// those of `_macula._udp.example.org`. `MACULA_SEEDS` sets the seeds as well, and wins if both variables are
        /// set. A node without seeds waits until others find it.
        seeds: Vec<Seed> = list(rule::SEED, 0, 64), Some(""), Change::Live;

        /// The DNS servers to ask for SRV records and the hosts that they name, as in `127.0.0.1:8600` for a local Consul. Empty: those of the
        /// system.
        dns_servers: Vec<SocketAddr> = list(rule::DNS_SERVER, 0, 4), Some(""), LAYER;

        /// Whether this node looks for others on the local network, and lets them find it: by multicast on UDP port 4100,
        /// which routers do not pass on. Nodes find each other if they have a realm or a certificate authority, and a name of
        /// `quic.alpn`, in common. Each still proves who it is.
        multicast: bool = Kind::Flag, Some("false"), SOCKET;

        /// A ticket that `macula_ctl invite` printed. At its first start with it, the node gets a certificate from the
        /// node that made the ticket, which is then one of its seeds. docs/MESH.md shows how.
        ticket: Option<Ticket> = Kind::Text(rule::TICKET), None, Change::Restart("it is used when the node starts");
    }

    /// What happens when a part of the node fails.
    supervision: SupervisionSection {
        /// How often a failed task may be restarted within `restart_window`. After one more failure the task stays
        /// down, and the node reports itself as unhealthy.
        restarts_max: u32 = count(0, 1_000, "restarts"), Some("5"), LAYER;

        /// The time in which `restarts_max` counts restarts.
        restart_window: Duration = span(ms(100), HOUR), Some("10s"), LAYER;
    }

    /// What is logged.
    log: LogSection {
        /// How much is logged: a level, and others for single modules. `macula_ctl` puts `openraft=off` in
        /// front of it, unless less than that is asked for, since that library logs many warnings a second while a
        /// member is dead. `info,openraft=warn` shows them.
        level: String = Kind::LogFilter, Some("info"), Change::Live;

        /// Whether log lines are text for people or JSON for programs.
        format: LogFormat = Kind::Choice(LogFormat::WORDS), Some("text"), Change::Restart("the log is opened when the process starts");

        /// The OpenTelemetry collector that gets the spans of messages and calls, by OTLP over HTTP. Unset: there are none. The
        /// program must be built with the feature `otel`. `OTEL_TRACES_SAMPLER` and `OTEL_TRACES_SAMPLER_ARG` say which traces
        /// are sent; by default, all are. docs/MONITORING.md shows how.
        traces: Option<String> = Kind::Text(rule::COLLECTOR), None, Change::Restart("the log is opened when the process starts");
    }

    /// How operators reach the node: a local socket, and HTTP.
    admin: AdminSection {
        /// The path of the Unix socket, at most 107 bytes. Unset: `$XDG_RUNTIME_DIR/macula/NAME.sock`, or, if that
        /// variable is missing, `macula/run/NAME.sock` in `$XDG_STATE_HOME` or `~/.local/state`, and without `$HOME`
        /// in `/tmp`. Wherever the socket is, a link at the latter place lets `macula_ctl nodes` and `--node NAME`
        /// find the node from every session of its user. Where several have a name, the links of later ones are
        /// `NAME-2.sock` and so on.
        socket: Option<PathBuf> = Kind::Path, None, SOCKET;

        /// Where the web console and the admin API are served over HTTP, as in `127.0.0.1:8080`. A port alone is one of
        /// the loopback, which this machine alone can reach; everybody else is served over HTTPS. Port 0 picks a free
        /// one. Unset: nowhere, until `macula_ctl console` is used. docs/CONSOLE.md tells who gets in.
        http: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// The host names by which browsers reach the console and the gateway, as in `macula.example.org`; `localhost`
        /// and addresses need none. Requests for other names need a token, password or certificate, because any web
        /// page can make its own name resolve to this machine.
        http_names: Vec<String> = list(rule::HOST, 0, 16), Some(""), Change::Live;

        /// The certificate chain that HTTPS shows (PEM or DER). It is read again when it changes. Unset: the node makes one
        /// itself, which browsers do not know, and keeps it as `https.pem` in its data directory.
        https_cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The private key of that certificate, not encrypted. Unset: it is in the same file.
        https_key_file: Option<PathBuf> = Kind::Path, None, Change::Live;
    }
    /// Doors for clients that are no nodes: devices, scripts and web pages, by MQTT, HTTP and WebSocket. docs/GATEWAY.md shows how to
    /// open them, and who gets in.
    gateway: GatewaySection {
        /// Where clients are served over HTTP and WebSocket, as in `0.0.0.0:8081`. A port alone is one of the loopback, which this machine
        /// alone can reach. Port 0 picks a free one. Unset: nowhere.
        http: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// The same over TLS.
        http_tls: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Where MQTT 3.1.1 and 5 are served, as in `0.0.0.0:1883`, the port that devices expect. It is not encrypted: passwords can be read
        /// on the way.
        mqtt: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// The same over TLS, as in `0.0.0.0:8883`.
        mqtt_tls: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Where MQTT is served over WebSocket on a port of its own. It is also served at the path `/mqtt` of the HTTP ports.
        mqtt_ws: Option<SocketAddr> = Kind::Text(rule::HTTP), None, Change::Live;

        /// Who needs no password: clients on this machine (`local`), everybody (`always`), or nobody (`never`). In a policy they are
        /// `user:anonymous`.
        anonymous: Anonymous = Kind::Choice(Anonymous::WORDS), Some("local"), Change::Live;

        /// The users and their passwords, hashed, in the format of `mosquitto_passwd`; `macula_ctl user add` writes them. It is read again
        /// when it changes, and it is an error if it is missing or unreadable. Unset: `users` in the data directory, which need not exist.
        users_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The links to other meshes, a table for each. It is read again when it changes. Unset: `links.toml` in the data directory.
        /// docs/LINKS.md tells what may be in it.
        links_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The certificate chain that the TLS ports show (PEM or DER). It is read again when it changes. Unset: the one of the web console, see
        /// `admin.https_cert_file`.
        cert_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The private key of that certificate, not encrypted. Unset: it is in the same file.
        key_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The authorities of clients' certificates (PEM or DER). The common name of such a certificate is the user, who needs no password then.
        /// Unset: clients show none.
        client_ca_file: Option<PathBuf> = Kind::Path, None, Change::Live;

        /// The web pages that may use the HTTP ports from a browser, as in `https://home.example.org`; `*` allows all. Those that the
        /// node serves itself need not be named.
        origins: Vec<String> = list(rule::ORIGIN, 0, 64), Some(""), Change::Live;

        /// Maximum number of clients that are connected at once. Further ones are refused. The limit for persistent sessions is ten times
        /// this number.
        clients_max: usize = count(1, 1_000_000, "clients"), Some("10000"), Change::Live;

        /// Maximum number of subscriptions of all clients together. Further ones are refused.
        subscriptions_max: usize = count(1, 100_000_000, "subscriptions"), Some("500000"), Change::Live;

        /// The percentage that one user may take of the connections, persistent sessions, subscriptions and queue memory that the other
        /// users leave free. Lower it if users do not trust each other; 100 reserves nothing for other users.
        user_share_percent: usize = count(1, 100, "percent"), Some("90"), Change::Live;

        /// Maximum number of messages that wait for one client. Past it, the oldest that nobody has to acknowledge are dropped, then the new
        /// ones, and `macula_ctl clients` counts them.
        queue_messages_max: usize = count(1, 10_000_000, "messages"), Some("10000"), Change::Live;

        /// Room for the messages that wait for one client. The same goes for it.
        queue_bytes_max: usize = size(1 << 16, 1 << 40), Some("67108864"), Change::Live;

        /// Maximum memory for the queues of all clients together. A message in several queues counts once. Near the limit, long queues
        /// and those of offline clients drop messages first.
        queue_total_bytes_max: usize = size(1 << 20, 1 << 40), Some("268435456"), Change::Live;

        /// Maximum number of messages that one client may send in a second; after a pause, 5 s worth of them at once. Past it, nothing is read
        /// from its connection for a moment, which does not end it, and single requests by HTTP are refused.
        rate_messages_max: usize = count(1, 100_000_000, "messages"), Some("1000000"), Change::Live;

        /// Maximum size in all of the messages that one client may send in a second. The same goes for it.
        rate_bytes_max: usize = size(1 << 20, 1 << 40), Some("1073741824"), Change::Live;

        /// Maximum time for which a client's subscriptions and messages are kept while it is away.
        session_expiry_max: Duration = span(secs(1), secs(3_650 * 86_400)), Some("30d"), Change::Live;
    }
}
