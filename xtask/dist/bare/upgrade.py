"""Lifecycle test of the Debian package: adopts a node of the first release, then upgrades, removes and
purges.
"""

import json
import shutil

from .commands import ROOT, documented_commands, eventually, expect
from .system import System

# Data of three voters that lost power together, and the expected state of the first. See
# macula-ctl/tests/all/released.rs.
DATA = ROOT / "macula-ctl/tests/released/data-fb0b506.tar.gz"
ID = "4wquu6kgqzwoiopet6nkzkzdwnc5i6qiubuh5gajcuodjlq4n37a"
ORDERS = ["one", "two", "three", *(f'{{"order":{order}}}' for order in range(1, 201))]

# Rebuilds the downloaded package with a higher version.
NEWER = """
dpkg-deb --raw-extract macula_*.deb ~/newer
sed -i 's/^Version: .*/&+1/' ~/newer/DEBIAN/control
dpkg-deb --build --root-owner-group -Znone ~/newer macula_*.deb
"""


def upgrade(system: System) -> str:
    adopt_node(system)
    expect_data_intact(system, ORDERS)
    system.shell("sudo macula_ctl log append orders after")
    system.shell("""echo 'tags = ["zone=attic"]' | sudo tee --append /etc/macula/macula.toml""")

    before = process(system)
    system.shell(NEWER + documented_commands("Debian package"))
    expect(process(system) not in (before, 0), "an upgrade restarts the service")
    expect_data_intact(system, [*ORDERS, "after"])
    expect("attic" in system.shell("sudo macula_ctl tags list"), "an upgrade keeps the configuration")

    system.shell("sudo apt remove macula")
    expect(process(system) == 0, "removing the package stops the service")
    system.shell("test ! -e /usr/bin/macula_ctl")
    system.shell(documented_commands("Debian package"))
    expect_data_intact(system, [*ORDERS, "after"])

    system.shell("sudo apt purge macula")
    left = system.shell("sudo find /etc /usr /var/lib -iname '*macula*'")
    expect(left == "", f"a purge leaves no file: {left}")
    return "identity and data of fb0b506 survive install, upgrade and removal; a purge leaves no file"


def adopt_node(system: System) -> None:
    """Moves the first of the three voters into the service and runs the other two as the user."""
    shutil.copy(DATA, f"/proc/{system.init}/root/opt")
    nodes = "~/.local/state/macula"
    system.shell(f"mkdir -p {nodes}; tar -xzf /opt/{DATA.name} -C {nodes}; mv {nodes}/a {nodes}/node")
    system.shell(documented_commands("Debian package"))
    system.shell(documented_commands("Move a node into the service"))
    for name in "bc":
        system.spawn(f"macula_ctl start --name {name} --listen 127.0.0.1:0 --join 127.0.0.1:4000")


def process(system: System) -> int:
    return int(system.shell("systemctl show --value --property MainPID macula"))


def expect_data_intact(system: System, orders: list[str]) -> None:
    status = json.loads(system.shell("sudo macula_ctl status -o json"))
    expect(status["id"] == ID, f"the node keeps its id, but it is now {status['id']}")
    expect(entries(system, "orders") == orders, "the log `orders` is complete")
    expect(entries(system, "numbers") == [str(number) for number in range(1, 5001)], "the log `numbers` is complete")


def entries(system: System, log: str) -> list[str]:
    found: list[str] = []

    def next_page() -> str:
        return system.shell(f"sudo macula_ctl log read {log} --from {len(found)} -o json")

    # The group may have no leader yet.
    while page := json.loads(eventually(next_page)):
        found += [entry["payload"] for entry in page]
    return found
