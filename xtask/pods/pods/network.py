"""A bridge with a DNS server, in the network namespace of this process."""

import itertools
import queue
import subprocess
import threading
import time
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

from .system import run

GATEWAY = IPv4Address("10.42.0.1")

# Cluster DNS lags behind pod changes, so a new pod may find its own name missing or pointing to its old
# address.
DNS_LAG_SECONDS = 2


@dataclass(frozen=True)
class Sandbox:
    """The namespaces that a pod keeps while its container restarts."""

    hostname: str
    address: IPv4Address
    link: str
    # `nsenter` options for entering the namespaces.
    namespaces: tuple[str, ...]

    def isolate(self, is_isolated: bool) -> None:
        """Sets whether the pod is isolated. Isolated pods can reach the DNS server but not each other."""
        run("bridge", "link", "set", "dev", self.link, "isolated", "on" if is_isolated else "off")

    def unplug(self) -> None:
        run("ip", "link", "delete", self.link)


class Network:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._numbers = itertools.count(1)
        self._changes: queue.Queue[tuple[float, list[str]]] = queue.Queue()
        run("ip", "link", "set", "lo", "up")
        # Fix the MAC address. Otherwise the bridge borrows a port's address and loses it when that port is
        # removed.
        run("ip", "link", "add", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/16", "dev", "pods")
        threading.Thread(target=self._serve_dns, daemon=True).start()

    def sandbox(self, hostname: str, folder: Path) -> Sandbox:
        """Creates namespaces attached to the bridge, with a previously unused address."""
        number = next(self._numbers)
        address, link = GATEWAY + number, f"pod{number}"
        net, uts = folder / "net", folder / "uts"
        net.touch()
        uts.touch()
        namespaces = (f"--net={net}", f"--uts={uts}")
        run("unshare", *namespaces, "hostname", hostname)
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", net)
        run("ip", "link", "set", link, "master", "pods", "up")
        inside = ("nsenter", *namespaces, "ip")
        run(*inside, "link", "set", "lo", "up")
        run(*inside, "link", "set", "eth0", "up")
        run(*inside, "address", "add", f"{address}/16", "dev", "eth0")
        run(*inside, "route", "add", "default", "via", str(GATEWAY))
        return Sandbox(hostname, address, link, namespaces)

    def publish(self, records: list[str]) -> None:
        """Replaces all DNS records after the lag. `records` are dnsmasq options."""
        self._changes.put((time.monotonic() + DNS_LAG_SECONDS, records))

    def _serve_dns(self) -> None:
        # There are no upstream servers, so every unknown name gets NXDOMAIN.
        options = ["--keep-in-foreground", "--conf-file=", "--pid-file=", "--no-resolv", "--no-hosts", "--local=/#/"]
        options += ["--log-queries", f"--log-facility={self._folder / 'dns.txt'}", "--user=root"]
        records: list[str] = []
        while True:
            # dnsmasq reads SRV records only at startup, so restart it for each change.
            with subprocess.Popen(["dnsmasq", *options, *records]) as server:
                due, records = self._changes.get()
                time.sleep(max(0, due - time.monotonic()))
                server.terminate()
