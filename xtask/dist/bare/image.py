"""The image, as skopeo reads it and podman runs it: two containers make a mesh, and SIGTERM ends one at any moment."""

import json
import os
import select
import signal
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from . import mesh
from .commands import eventually, expect, run, typed

# When SIGTERM comes, counted from the end of `podman start`.
MOMENTS_MS = [0, 0, 0, 1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 200, 500, 1000]
STOP_SECONDS_MAX = 5
# The node has left in order, or had not started yet.
EXIT_CODES = {0, 128 + signal.SIGTERM}


@dataclass(frozen=True)
class Podman:
    """With images and containers of its own."""

    folder: Path

    def __call__(self, *arguments: str | Path) -> str:
        places = [f"--{kind}={self.folder / kind}" for kind in ["root", "runroot", "tmpdir"]]
        # These work with any file system, and without systemd.
        plain = ["--storage-driver=vfs", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"]
        return run("podman", *places, *plain, *arguments)

    def create(self, name: str, *command: str, network: str = "none") -> None:
        # Podman's own limits are higher than some machines allow.
        limits = ["--ulimit=nofile=1024:1024", "--ulimit=nproc=4096:4096"]
        # By the name that readers type.
        image = next(line for line in typed("Image").splitlines() if line.startswith("podman run")).split()[-1]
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
            # The node that made its ticket is gone, so this one waits and never finishes its start.
            podman.create("waiting", "start", "--join", ticket)
            slowest = max(stop(podman, name, moment) for name in ["alone", "waiting"] for moment in MOMENTS_MS)
        finally:
            # The newest first: one may use the network of an older one.
            for container in reversed(podman("ps", "--all", "--quiet", "--sort=created").split()):
                podman("rm", "--force", "--time=0", container)
    return f"a healthy mesh of two containers; {2 * len(MOMENTS_MS)} stops by SIGTERM, the slowest in {slowest:.2f} s"


def two_nodes(podman: Podman) -> str:
    """Returns a ticket of their mesh."""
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


def stop(podman: Podman, name: str, moment_ms: int) -> float:
    """Starts a container, and returns the seconds from the one signal to its end."""
    podman("init", name)
    process = os.pidfd_open(int(podman("inspect", "--format={{.State.Pid}}", name)))
    try:
        podman("start", name)
        time.sleep(moment_ms / 1000)
        began = time.monotonic()
        signal.pidfd_send_signal(process, signal.SIGTERM)
        has_ended = bool(select.select([process], [], [], STOP_SECONDS_MAX)[0])
        seconds = time.monotonic() - began
    finally:
        os.close(process)
    expect(has_ended, f"SIGTERM after {moment_ms} ms ends the container `{name}` within {STOP_SECONDS_MAX} s")
    code = int(podman("wait", name))
    expect(code in EXIT_CODES, f"SIGTERM after {moment_ms} ms is no failure for `{name}`, but its exit code is {code}")
    podman("container", "cleanup", name)
    return seconds
