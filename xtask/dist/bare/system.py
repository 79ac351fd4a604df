"""A booted Debian container, with systemd as PID 1 and only a loopback network."""

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .commands import TIMEOUT_SECONDS, Failed, eventually, run
from .roots import USER

# Read-only mount point of the release files inside the container.
RELEASE = "/mnt"


@dataclass(frozen=True)
class System:
    # Host PID of the container's init process.
    init: int

    def shell(self, script: str) -> str:
        """Runs a script as the user in `~/downloads`, answering yes to every prompt."""
        return self.as_user(f"cd ~/downloads\nyes | {{\n{script}\n}}")

    def as_user(self, script: str) -> str:
        enter = ["nsenter", "--target", str(self.init), "--all", "env", "--ignore-environment"]
        return run(*enter, "/usr/sbin/runuser", "--login", USER, "--command", f"set -e\n{script}")

    def spawn(self, command: str) -> None:
        """Starts a command in the background."""
        self.shell(f"{command} </dev/null >>~/nodes.log 2>&1 &")

    def logs(self) -> str:
        """Returns the latest log lines of the service and the background commands."""
        return self.as_user("sudo journalctl --quiet --unit macula --lines 10; tail ~/nodes.log || true")


@contextmanager
def booted(root: Path, release: Path) -> Iterator[System]:
    """Boots a system with the release in `~/downloads`. File changes stay in memory and are discarded."""
    nspawn = ["systemd-nspawn", "--boot", f"--directory={root}", "--volatile=overlay", "--private-network"]
    nspawn += [f"--machine=macula-bare-{os.getpid()}", "--hostname=localhost", f"--bind-ro={release}:{RELEASE}"]
    nspawn += ["--register=no", "--link-journal=no", "--console=pipe"]
    with control_group(f"macula-bare-{os.getpid()}") as command, tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(command(nspawn), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            system = eventually(lambda: None if process.poll() is not None else running(process.pid))
            if system is None:
                log.seek(0)
                raise Failed(f"the system failed to boot:\n{log.read()}")
            system.as_user(f"cp -r {RELEASE} ~/downloads")
            yield system
        finally:
            # SIGTERM makes systemd-nspawn shut the system down.
            process.terminate()
            process.wait(2 * TIMEOUT_SECONDS)


def running(nspawn: int) -> System:
    for child in Path(f"/proc/{nspawn}/task/{nspawn}/children").read_text().split():
        # The child may not have entered its namespaces until it executes systemd.
        if run("cat", f"/proc/{child}/comm") == "systemd":
            system = System(int(child))
            system.as_user("systemctl is-active multi-user.target")
            return system
    raise Failed("systemd has not started")


@contextmanager
def control_group(name: str) -> Iterator[Callable[[list[str]], list[str]]]:
    """Yields a wrapper for the boot command, which supplies a cgroup if the host does not run systemd."""
    if Path("/run/systemd/system").is_dir():
        yield lambda nspawn: nspawn
        return
    trees = run("findmnt", "--list", "--noheadings", "--types", "cgroup,cgroup2", "--output", "TARGET,FSTYPE,OPTIONS")
    paths = [tree.split()[0] for tree in trees.splitlines() if " cgroup2 " in tree or "name=systemd" in tree]
    groups = [Path(place, name) for place in paths]
    for group in groups:
        group.mkdir()
    enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
    script = f'{enter}SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec "$@" --keep-unit'
    try:
        yield lambda nspawn: ["sh", "-ec", script, "sh", *nspawn]
    finally:
        for group in groups:
            run("find", group, "-depth", "-type", "d", "-delete")
