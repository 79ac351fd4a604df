"""Tests the image with skopeo and podman: two containers form a mesh, and SIGTERM stops one at any time."""

import json
import os
import select
import signal
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from . import mesh
from .commands import documented_commands, eventually, expect, run

# Delays between the return of `podman start` and SIGTERM.
SIGTERM_DELAYS_MS = [0, 0, 0, 1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 200, 500, 1000]
STOP_SECONDS_MAX = 5
# Either a graceful shutdown, or termination before the node started.
EXIT_CODES = {0, 128 + signal.SIGTERM}


@dataclass(frozen=True)
class Podman:
    """Runs podman with isolated storage for images and containers."""

    folder: Path

    def __call__(self, *arguments: str | Path) -> str:
        paths = [f"--{kind}={self.folder / kind}" for kind in ["root", "runroot", "tmpdir"]]
        # These settings work on any file system and without systemd.
        plain = ["--storage-driver=vfs", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"]
        return run("podman", *paths, *plain, *arguments)

    def create(self, name: str, *command: str, network: str = "none") -> None:
        # Podman's default limits exceed the hard limits of some hosts.
        limits = ["--ulimit=nofile=1024:1024", "--ulimit=nproc=4096:4096"]
        # Use the image name from the documentation.
        image = next(
            line for line in documented_commands("Image").splitlines() if line.startswith("podman run")
        ).split()[-1]
        self("create", f"--name={name}", f"--network={network}", "--pull=never", *limits, image, *command)

    def ctl(self, name: str) -> mesh.Ctl:
        return lambda words: self("exec", name, "macula_ctl", *words.split())


def image(release: Path) -> str:
    files = list(release.glob("macula-*-image-*.tar"))
    expect(len(files) == 1, f"{release} has one image")
    for kind in ["oci-archive", "docker-archive"]:
        run("skopeo", "inspect", f"{kind}:{files[0]}")
    with tempfile.TemporaryDirectory() as folder:
        podman = Podman(Path(folder))
        try:
            podman("load", "--input", files[0])
            ticket = two_nodes(podman)
            podman.create("alone")
            # The ticket's issuer has stopped, so this node never finishes starting.
            podman.create("waiting", "start", "--join", ticket)
            slowest = max(stop(podman, name, delay) for name in ["alone", "waiting"] for delay in SIGTERM_DELAYS_MS)
        finally:
            # Remove the newest first, because it may share an older container's network.
            for container in reversed(podman("ps", "--all", "--quiet", "--sort=created").split()):
                podman("rm", "--force", "--time=0", container)
    return f"healthy two-container mesh; {2 * len(SIGTERM_DELAYS_MS)} SIGTERM stops, the slowest in {slowest:.2f} s"


def two_nodes(podman: Podman) -> str:
    """Checks a mesh of two containers and returns an invitation ticket for it."""
    podman.create("a")
    podman.create("b", "start", "--listen", "[::]:4001", "--join", "localhost:4000", network="container:a")
    podman("start", "a", "b")
    first, second = podman.ctl("a"), podman.ctl("b")
    mesh.check(first, second)
    before = json.loads(second("status -o json"))["id"]
    podman("restart", "b")
    after = json.loads(eventually(lambda: second("status -o json")))["id"]
    expect(before == after, "a container keeps its identity")
    first("mesh create home")
    ticket = first("invite")
    podman("stop", "a", "b")
    return ticket


def stop(podman: Podman, name: str, delay_ms: int) -> float:
    """Starts a container, sends one SIGTERM, and returns the number of seconds until it exits."""
    podman("init", name)
    process = os.pidfd_open(int(podman("inspect", "--format={{.State.Pid}}", name)))
    try:
        podman("start", name)
        time.sleep(delay_ms / 1000)
        began = time.monotonic()
        signal.pidfd_send_signal(process, signal.SIGTERM)
        has_ended = bool(select.select([process], [], [], STOP_SECONDS_MAX)[0])
        seconds = time.monotonic() - began
    finally:
        os.close(process)
    expect(has_ended, f"SIGTERM after {delay_ms} ms stops the container `{name}` within {STOP_SECONDS_MAX} s")
    code = int(podman("wait", name))
    expect(code in EXIT_CODES, f"SIGTERM after {delay_ms} ms stops `{name}` cleanly (exit code {code})")
    podman("container", "cleanup", name)
    return seconds
