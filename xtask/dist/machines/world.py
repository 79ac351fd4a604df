"""Booted machines, and the network between them.

The caller must be in a network namespace and a mount namespace of its own, which become the machines' internet.
"""

import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

from bare.commands import Failed, eventually, run
from bare.system import control_group

INTERNET = "203.0.113"
LAN = "192.168.7"
COMMAND_TIMEOUT_SECONDS = 900
IN_NETWORK = ["ip", "netns", "exec"]


def prepare_namespaces() -> None:
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "--types", "tmpfs", "netns", "/run/netns")
    run("sh", "-ec", "ip link set lo up; ip link add internet up type bridge")


class World:
    """The machines of one story. A name such as `van` refers to the latest machine that was added with it."""

    def __init__(self, base: Path, package: Path, folder: Path) -> None:
        self.base, self.package, self.folder = base, package, folder
        self.machines: dict[str, Machine] = {}
        self.added: list[Machine] = []
        self.addresses: dict[str, str] = {}
        self.hosts_file = folder / "hosts"
        # Stands in for the disk of another machine.
        self.backups = folder / "backups"
        self.backups.mkdir()
        self.point("localhost", "127.0.0.1")

    def __getitem__(self, name: str) -> "Machine":
        return self.machines[name]

    def add(self, name: str, *, is_public: bool = False) -> "Machine":
        """Boots a new machine with the package in root's home. It replaces any other one with that name."""
        if name in self.machines:
            self[name].power_off()
        machine = self.machines[name] = Machine(self, name, 10 + len(self.added), is_public)
        self.added.append(machine)
        machine.create()
        machine.boot()
        return machine

    def point(self, host: str, address: str | None) -> None:
        """Changes what a host name resolves to on all machines."""
        self.addresses.pop(host, None)
        if address:
            self.addresses[host] = address
        self.hosts_file.write_text("".join(f"{address} {host}\n" for host, address in self.addresses.items()))

    def close(self) -> None:
        with ExitStack() as stack:
            for machine in self.added:
                stack.callback(machine.destroy)


class Machine:
    """A public machine, or one behind a NAT router of its own."""

    def __init__(self, world: World, name: str, number: int, is_public: bool) -> None:
        self.world, self.name, self.number, self.is_public = world, name, number, is_public
        self.id = f"macula-{os.getpid()}-{number}"
        self.root = world.folder / str(number) / "root"
        self.public_address = f"{INTERNET}.{number}"
        self.own_address = self.public_address if is_public else f"{LAN}.2"
        self.init = 0
        self.power = ExitStack()
        self.resources = ExitStack()

    def create(self) -> None:
        changes, work = self.root.with_name("changes"), self.root.with_name("work")
        for folder in self.root, changes, work:
            folder.mkdir(parents=True)
        layers = f"lowerdir={self.world.base},upperdir={changes},workdir={work}"
        run("mount", "--types", "overlay", "overlay", "--options", layers, self.root)
        self.resources.callback(run, "umount", self.root)
        self.write("/etc/hostname", f"{self.name}\n")
        # All machines have the same host key, which a reader would accept at the first login.
        self.write("/etc/ssh/ssh_known_hosts", "* " + self.read("/etc/ssh/ssh_host_ed25519_key.pub"))
        shutil.copy(self.world.package, self.root / "root")

        router = f"{self.id}-router"
        edge = self.id if self.is_public else router
        for network in {self.id, edge}:
            run("ip", "netns", "add", network)
            self.resources.callback(run, "ip", "netns", "delete", network)
        port = f"port{self.number}"
        run("ip", "link", "add", port, "up", "master", "internet", "type", "veth", "peer", "eth0", "netns", edge)
        self.resources.callback(run, "ip", "link", "delete", port)
        if not self.is_public:
            script = f"""
                ip address add {self.public_address}/24 dev eth0; ip link set eth0 up
                ip link add lan up type veth peer eth0 netns {self.id}; ip address add {LAN}.1/24 dev lan
                sysctl --quiet net.ipv4.ip_forward=1
                nft 'table ip nat {{ chain out {{ type nat hook postrouting priority 100; oif eth0 masquerade; }}; }}'
                nft 'table ip own {{ chain in {{ type filter hook input priority 0; iif eth0 drop; }}; }}'"""
            run(*IN_NETWORK, router, "sh", "-ec", script)
        self.connect()

    def connect(self) -> None:
        """Gives the machine its address and its route, as DHCP would."""
        gateway = f"{INTERNET if self.is_public else LAN}.1"
        script = (
            f"ip address add {self.own_address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}"
        )
        run(*IN_NETWORK, self.id, "sh", "-ec", f"ip link set lo up; {script}")

    def disconnect(self) -> None:
        run(*IN_NETWORK, self.id, "sh", "-ec", "ip address flush dev eth0; ip link set eth0 down")

    def boot(self) -> None:
        nspawn = ["systemd-nspawn", "--boot", f"--directory={self.root}", f"--machine={self.id}", "--register=no"]
        nspawn += [f"--network-namespace-path=/run/netns/{self.id}", "--resolv-conf=off", "--link-journal=no"]
        nspawn += [f"--bind-ro={self.world.hosts_file}:/etc/hosts", f"--bind={self.world.backups}:/var/backups/macula"]
        in_group = self.power.enter_context(control_group(self.id))
        log = self.root.with_name("console")
        with log.open("w") as file:
            command = in_group([*nspawn, "--console=pipe"])
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        # SIGTERM makes systemd-nspawn shut the system down in order.
        self.power.callback(process.wait, COMMAND_TIMEOUT_SECONDS)
        self.power.callback(process.terminate)

        def has_booted() -> bool:
            if process.poll() is not None:
                return False
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            self.init = next((int(child) for child in children if run("cat", f"/proc/{child}/comm") == "systemd"), 0)
            return bool(self.shell("systemctl is-active multi-user.target"))

        if not eventually(has_booted):
            raise Failed(f"{self.name} has not booted:\n{log.read_text()}")

    def power_off(self) -> None:
        self.init = 0
        self.power.close()

    def reboot(self) -> None:
        print(f"({self.name} reboots)")
        self.power_off()
        self.boot()

    def destroy(self) -> None:
        self.power_off()
        self.resources.close()

    def write(self, path: str, text: str) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)

    def read(self, path: str) -> str:
        return (self.root / path.lstrip("/")).read_text()

    def shell(self, script: str, user: str = "root") -> str:
        """Runs a script in a login shell, and returns its output and its errors. Fails if the script does."""
        if not self.init:
            raise Failed(f"{self.name} is off")
        enter = ["nsenter", "--target", str(self.init), "--all", "env", "--ignore-environment"]
        login = ["/usr/sbin/runuser", "--login", user, "--command"]
        return run(*enter, *login, f"exec 2>&1\n{script}", seconds=COMMAND_TIMEOUT_SECONDS)
