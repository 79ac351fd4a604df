"""A small internet with one site per node.

    public host ── 198.18.1.2 ──┐
                                core ── 198.18.2.2 ── NAT router ── 192.168.2.10 ── private host

The core is this process's network namespace. Partitions drop only the packets that it forwards, so the devices, which
run in the core, reach every gateway at all times. A router forwards the gateway's TCP ports and no others.
"""

import json

from .namespaces import run

MESH_PORT = 4000
MQTT_PORT = 1883
HTTP_PORT = 8080

FORWARDING = "sysctl -w net.ipv4.ip_forward=1"


def create_core() -> None:
    run("ip link set lo up")
    run(FORWARDING)
    # Packets for private addresses vanish without an ICMP error, as they do on the internet.
    run("ip route add blackhole default")
    run("nft", "table inet core { chain partition { type filter hook forward priority filter; }; }")


class Site:
    """A host called `name` and its uplink. `address` is where clients reach the host's gateway."""

    def __init__(self, name: str, number: int, is_public: bool) -> None:
        self.name = name
        self.is_public = is_public
        self.is_symmetric = False
        self.uplink = f"up{number}"
        self.subnet = f"198.18.{number}"
        self.address = f"{self.subnet}.2"
        self.router = f"{name}-router"
        # Last byte of the address to which the router translates outgoing packets.
        self.external = 10

        edge = name if is_public else self.router
        _add_machine(edge)
        run(f"ip link add {self.uplink} up type veth peer eth0 netns {edge}")
        run(f"ip address add {self.subnet}.1/24 dev {self.uplink}")
        _set_address(edge, self.subnet, 2)
        if not is_public:
            self._add_lan(f"192.168.{number}")

    def cut(self, inbound: bool, outbound: bool) -> None:
        """Silently drops the packets from other sites, to them, or both."""
        for is_cut, match in (inbound, "oifname"), (outbound, "iifname"):
            if is_cut:
                run(f"nft add rule inet core partition {match} {self.uplink} counter drop")

    def heal(self) -> int:
        """Ends the partition. Returns the number of packets that it dropped."""
        items = json.loads(run("nft --json list chain inet core partition"))["nftables"]
        run("nft flush chain inet core partition")
        steps = [step for item in items if "rule" in item for step in item["rule"]["expr"]]
        return sum(step["counter"]["packets"] for step in steps if "counter" in step)

    def rebind(self, is_symmetric: bool) -> None:
        """Gives the router another external address, and deletes its mappings.

        A symmetric NAT picks a random port for each destination, so other private nodes need a relay to reach the host.
        """
        old = f"{self.subnet}.{self.external}"
        self.external = 10 + (self.external - 9) % 200
        self.is_symmetric = is_symmetric
        self._translate()
        self._at_router(f"ip address delete {old}/24 dev eth0")
        # Deleting fails if nothing matches.
        if self._at_router(f"conntrack --dump --reply-dst {old}"):
            self._at_router(f"conntrack --delete --reply-dst {old}")

    def has_answered_mapping(self) -> bool:
        """Returns whether a peer has answered the host at the router's current external address."""
        mappings = self._at_router(f"conntrack --dump --reply-dst {self.subnet}.{self.external}")
        return any("UNREPLIED" not in mapping for mapping in mappings.splitlines())

    def _add_lan(self, lan: str) -> None:
        _add_machine(self.name)
        self._at_router(f"ip link add lan up type veth peer eth0 netns {self.name}")
        self._at_router(f"ip address add {lan}.1/24 dev lan")
        self._at_router(FORWARDING)
        _set_address(self.name, lan, 10)
        rules = f"""table ip router {{
            chain inbound {{
                type nat hook prerouting priority dstnat
                iifname eth0 tcp dport {{ {MQTT_PORT}, {HTTP_PORT} }} dnat to {lan}.10
            }}
            chain outbound {{ type nat hook postrouting priority srcnat; }}
            chain input {{ type filter hook input priority filter; iifname eth0 ct state new drop; }}
            chain forward {{
                type filter hook forward priority filter
                ct status dnat accept
                iifname eth0 ct state new drop
            }}
        }}"""
        self._at_router("nft", rules)
        self._translate()

    def _translate(self) -> None:
        external = f"{self.subnet}.{self.external}"
        ports = "fully-random" if self.is_symmetric else ""
        self._at_router(f"ip address add {external}/24 dev eth0")
        rule = f"add rule ip router outbound oifname eth0 snat to {external} {ports}"
        self._at_router("nft", f"flush chain ip router outbound; {rule}")

    def _at_router(self, line: str, *more: str) -> str:
        return run(f"ip netns exec {self.router} {line}", *more)


def _add_machine(name: str) -> None:
    run(f"ip netns add {name}")
    run(f"ip -netns {name} link set lo up")


def _set_address(machine: str, subnet: str, host: int) -> None:
    run(f"ip -netns {machine} address add {subnet}.{host}/24 dev eth0")
    run(f"ip -netns {machine} link set eth0 up")
    run(f"ip -netns {machine} route add default via {subnet}.1")
