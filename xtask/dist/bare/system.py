"""A Debian that runs: systemd as its first process, in namespaces of its own, with no network but its loopback."""

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .commands import PATIENCE_SECONDS, Failed, eventually, run
from .roots import USER

# Where the system sees the files of the release, and cannot change them.
RELEASE = "/mnt"


@dataclass(frozen=True)
class System:
    # The id of its first process, as this machine counts.
    init: int

    def shell(self, script: str) -> str:
        """Runs commands as the user, in its folder of downloads, and answers each question with yes."""
        return self.as_user(f"cd ~/downloads\nyes | {{\n{script}\n}}")

    def as_user(self, script: str) -> str:
        enter = ["nsenter", "--target", str(self.init), "--all", "env", "--ignore-environment"]
        return run(*enter, "/usr/sbin/runuser", "--login", USER, "--command", f"set -e\n{script}")

    def begin(self, command: str) -> None:
        """Leaves a command running, as in another terminal."""
        self.shell(f"{command} </dev/null >>~/nodes.log 2>&1 &")

    def logs(self) -> str:
        """The last lines that the service and those commands have written."""
        return self.as_user("sudo journalctl --quiet --unit macula --lines 10; tail ~/nodes.log || true")


@contextmanager
def booted(root: Path, release: Path) -> Iterator[System]:
    """Its user has downloaded the release. All changes to its files are in memory, and end with it."""
    nspawn = ["systemd-nspawn", "--boot", f"--directory={root}", "--volatile=overlay", "--private-network"]
    nspawn += [f"--machine=macula-bare-{os.getpid()}", "--hostname=localhost", f"--bind-ro={release}:{RELEASE}"]
    nspawn += ["--register=no", "--link-journal=no", "--console=pipe"]
    with control_group() as command, tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(command(nspawn), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            system = eventually(lambda: None if process.poll() is not None else running(process.pid))
            if system is None:
                log.seek(0)
                raise Failed(f"the system does not boot:\n{log.read()}")
            system.as_user(f"cp -r {RELEASE} ~/downloads")
            yield system
        finally:
            # It shuts the system down.
            process.terminate()
            process.wait(2 * PATIENCE_SECONDS)


def running(nspawn: int) -> System:
    for child in Path(f"/proc/{nspawn}/task/{nspawn}/children").read_text().split():
        # Before systemd runs, the child may not be in its namespaces yet.
        if run("cat", f"/proc/{child}/comm") == "systemd":
            system = System(int(child))
            system.as_user("systemctl is-active multi-user.target")
            return system
    raise Failed("systemd has not started")


@contextmanager
def control_group() -> Iterator[Callable[[list[str]], list[str]]]:
    """Makes the command that boots. Where no systemd gives the system a control group, this one does."""
    if Path("/run/systemd/system").is_dir():
        yield lambda nspawn: nspawn
        return
    trees = run("findmnt", "--list", "--noheadings", "--types", "cgroup,cgroup2", "--output", "TARGET,FSTYPE,OPTIONS")
    places = [tree.split()[0] for tree in trees.splitlines() if " cgroup2 " in tree or "name=systemd" in tree]
    groups = [Path(place, f"macula-bare-{os.getpid()}") for place in places]
    for group in groups:
        group.mkdir()
    enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
    script = f'{enter}SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec "$@" --keep-unit'
    try:
        yield lambda nspawn: ["sh", "-ec", script, "sh", *nspawn]
    finally:
        for group in groups:
            run("find", group, "-depth", "-type", "d", "-delete")
