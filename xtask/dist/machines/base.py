"""The file system from which every machine starts: Debian with an SSH server, and mosquitto in apt's cache."""

import shutil
from pathlib import Path

from bare.commands import run
from bare.roots import Roots, run_inside

SUITE = "bookworm"

# The machines have no mirror, so the pages can install only these packages and mosquitto.
# All machines share root's SSH key, and the last line answers the prompts of apt.
SETUP = """
apt-get update
apt-get install --yes --no-install-recommends openssh-server rsync python3 mosquitto-clients
apt-get install --yes --no-install-recommends --download-only mosquitto
useradd --create-home --shell /bin/bash --password '*' pi
echo 'pi ALL=NOPASSWD: ALL' > /etc/sudoers.d/pi
mkdir -p ~root/.ssh ~pi/.ssh
ssh-keygen -q -t ed25519 -N '' -f ~root/.ssh/id_ed25519
cp ~root/.ssh/id_ed25519.pub ~root/.ssh/authorized_keys
cp ~root/.ssh/id_ed25519.pub ~pi/.ssh/authorized_keys
chown -R pi: ~pi
truncate --size 0 /etc/machine-id /etc/resolv.conf
rm -f /var/lib/dbus/machine-id
echo 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";' > /etc/apt/apt.conf.d/90unattended
"""


def base_system(cache: Path) -> Path:
    roots = Roots(cache, SUITE, mirror=None)

    def build(root: Path) -> None:
        run("cp", "--archive", roots.bare(), root)
        # The host's way to its mirror may depend on these.
        for file in ["etc/hosts", "etc/resolv.conf"]:
            shutil.copyfile(Path("/", file), root / file)
        run_inside(root, SETUP)

    return roots.cached(f"{SUITE}-ssh", build)
