"""Debian root file systems, built once and cached. Trials never modify them."""

import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .commands import run

# The unprivileged user who installs the release, with sudo access.
USER = "ada"
# The two NSS modules are common and crash a static binary that loads them. See macula-ctl/static.c.
PACKAGES = ["systemd", "systemd-sysv", "dbus", "sudo", "libnss-myhostname", "libnss-systemd"]
BUILD_TIMEOUT_SECONDS = 1800


@dataclass(frozen=True)
class Roots:
    cache: Path
    suite: str
    mirror: str | None

    def bare(self) -> Path:
        """Returns a minimal Debian with systemd, sudo and the common NSS modules."""
        return self.cached(self.suite, self.bootstrap)

    def with_installers(self) -> Path:
        """Returns the minimal system plus pip and npm."""
        return self.cached(f"{self.suite}-pip-npm", self.add_installers)

    def cached(self, name: str, make: Callable[[Path], None]) -> Path:
        root, unfinished = self.cache / name, self.cache / f"{name}.unfinished"
        if not root.exists():
            print(f"building {root}; this takes several minutes")
            self.cache.mkdir(parents=True, exist_ok=True)
            shutil.rmtree(unfinished, ignore_errors=True)
            make(unfinished)
            unfinished.rename(root)
        return root

    def bootstrap(self, root: Path) -> None:
        mirror = self.mirror or mirror_of_apt()
        what = ["--variant=minbase", f"--include={','.join(PACKAGES)}", self.suite]
        # A private mount namespace releases debootstrap's mounts even if it is interrupted.
        run(
            "unshare",
            "--mount",
            "debootstrap",
            *what,
            root,
            *([mirror] if mirror else []),
            seconds=BUILD_TIMEOUT_SECONDS,
        )
        run("chroot", root, "useradd", "--create-home", USER)
        (root / "etc/sudoers.d" / USER).write_text(f"{USER} ALL=NOPASSWD: ALL\nDefaults !fqdn\n")
        run("chroot", root, "apt-get", "clean")

    def add_installers(self, root: Path) -> None:
        run("cp", "--archive", self.bare(), root)
        script = "apt-get update && apt-get install --yes --no-install-recommends python3-venv npm && apt-get clean"
        run_inside(root, script)


def run_inside(root: Path, script: str) -> None:
    """Runs a script in a file system that is not booted, with the host's network."""
    inside = ["unshare", "--mount", "--pid", "--fork", f"--root={root}", "--mount-proc"]
    run(*inside, "env", "DEBIAN_FRONTEND=noninteractive", "sh", "-ec", script, seconds=BUILD_TIMEOUT_SECONDS)


def mirror_of_apt() -> str | None:
    """Returns the host's Debian mirror, if it has one."""
    if not shutil.which("apt-get"):
        return None
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    return next(iter(subprocess.run(command, capture_output=True, text=True).stdout.split()), None)
