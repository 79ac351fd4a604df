"""Root file systems of Debian, made once and kept. Trials never change them."""

import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .commands import run

# Who installs: not root, but may become root.
USER = "ada"
# The last two are on most machines, and crash a static program that loads them: see macula-ctl/static.c.
PACKAGES = ["systemd", "systemd-sysv", "dbus", "sudo", "libnss-myhostname", "libnss-systemd"]
MAKING_SECONDS = 1800


@dataclass(frozen=True)
class Roots:
    cache: Path
    suite: str
    mirror: str | None

    def bare(self) -> Path:
        """The least that Debian installs, with systemd, sudo and the usual ways to look up names."""
        return self.kept(self.suite, self.bootstrap)

    def with_installers(self) -> Path:
        """The same with pip and npm."""
        return self.kept(f"{self.suite}-pip-npm", self.add_installers)

    def kept(self, name: str, make: Callable[[Path], None]) -> Path:
        root, unfinished = self.cache / name, self.cache / f"{name}.unfinished"
        if not root.exists():
            print(f"making {root}, which takes minutes")
            self.cache.mkdir(parents=True, exist_ok=True)
            shutil.rmtree(unfinished, ignore_errors=True)
            make(unfinished)
            unfinished.rename(root)
        return root

    def bootstrap(self, root: Path) -> None:
        mirror = self.mirror or mirror_of_apt()
        what = ["--variant=minbase", f"--include={','.join(PACKAGES)}", self.suite]
        # What it mounts goes with its namespace, also if it is interrupted.
        run("unshare", "--mount", "debootstrap", *what, root, *([mirror] if mirror else []), seconds=MAKING_SECONDS)
        run("chroot", root, "useradd", "--create-home", USER)
        (root / "etc/sudoers.d" / USER).write_text(f"{USER} ALL=NOPASSWD: ALL\nDefaults !fqdn\n")
        run("chroot", root, "apt-get", "clean")

    def add_installers(self, root: Path) -> None:
        run("cp", "--archive", self.bare(), root)
        inside = ["unshare", "--mount", "--pid", "--fork", f"--root={root}", "--mount-proc"]
        script = "apt-get update && apt-get install --yes --no-install-recommends python3-venv npm && apt-get clean"
        run(*inside, "env", "DEBIAN_FRONTEND=noninteractive", "sh", "-c", script, seconds=MAKING_SECONDS)


def mirror_of_apt() -> str | None:
    """Where this machine has Debian's packages from, if it does."""
    if not shutil.which("apt-get"):
        return None
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    return next(iter(subprocess.run(command, capture_output=True, text=True).stdout.split()), None)
