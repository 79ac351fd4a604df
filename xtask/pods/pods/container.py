"""A minimal container runtime."""

import json
import os
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .network import GATEWAY, Sandbox
from .system import Fault, Manifest, expect, run, until

DEVICES = ("/dev/null", "/dev/random", "/dev/urandom")


@dataclass(frozen=True)
class Mount:
    source: Path
    target: str
    is_read_only: bool = False


@dataclass(frozen=True)
class Image:
    """An unpacked image: `root/` and `config.json`."""

    folder: Path

    @property
    def config(self) -> Manifest:
        config: Manifest = json.loads((self.folder / "config.json").read_text())
        return config

    def mount(self, root: Path, mounts: list[Mount], sandbox: Sandbox, search: str, is_read_only: bool) -> None:
        """Assembles a container's root file system."""
        run("cp", "--archive", "--link", self.folder / "root", root)
        (root / "proc").mkdir()
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{sandbox.address} {sandbox.hostname}\n")
        (root / "etc/resolv.conf").write_text(f"nameserver {GATEWAY}\n{search}")
        run("mount", "--bind", root, root)
        for mount in [*(Mount(Path(device), device) for device in DEVICES), *mounts]:
            target = root / mount.target.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if mount.source.is_dir() else target.touch()
            run("mount", "--bind", "--read-only" if mount.is_read_only else "--rw", mount.source, target)
        if is_read_only:
            run("mount", "--options", "remount,bind,ro", root)


@dataclass(frozen=True)
class Process:
    root: Path
    command: list[str]
    environment: dict[str, str]
    directory: str
    user: int
    group: int


class Container:
    """A process that runs as PID 1 of its own namespace, has no capabilities and cannot gain any."""

    def __init__(self, process: Process, sandbox: Sandbox, log: Path) -> None:
        self._environment = process.environment
        self._user = [f"--setuid={process.user}", f"--setgid={process.group}"]
        command = [tool("setpriv"), "--no-new-privs", tool("nsenter"), *sandbox.namespaces]
        command += [tool("unshare"), "--mount", "--ipc", "--pid", "--fork", "--mount-proc"]
        command += [f"--root={process.root}", f"--wd={process.directory}", *self._user, *process.command]
        with log.open("a") as output:
            self._parent = subprocess.Popen(
                command, env=self._environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self._pid = until(self._started)

    def _started(self) -> int | None:
        """Returns the PID once the image's program is running, or `None` if it has already exited."""
        if self.exit_code() is not None:
            return None
        with suppress(OSError, ValueError):
            pid = int(Path(f"/proc/{self._parent.pid}/task/{self._parent.pid}/children").read_text())
            expect(Path(f"/proc/{pid}/comm").read_text() != "unshare\n", "the container has not started")
            return pid
        raise Fault("the container has no process")

    def exit_code(self) -> int | None:
        return self._parent.poll()

    def execute(self, command: list[str], seconds: float) -> subprocess.CompletedProcess[str]:
        """Runs a command in the container, like `kubectl exec` or a probe."""
        enter = [tool("nsenter"), f"--target={self._pid}", "--all", "--root", "--wd", *self._user]
        try:
            return subprocess.run(
                [*enter, *command], env=self._environment, input="", capture_output=True, text=True, timeout=seconds
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, -1, "", f"timed out after {seconds:.0f} s")

    def send(self, number: signal.Signals) -> None:
        if self._pid and self.exit_code() is None:
            with suppress(ProcessLookupError):
                os.kill(self._pid, number)

    def stop(self, seconds: float) -> int:
        """Sends SIGTERM, then SIGKILL after `seconds`. Returns the exit code."""
        self.send(signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            return self._parent.wait(seconds)
        return self.kill()

    def kill(self) -> int:
        self.send(signal.SIGKILL)
        return self._parent.wait()


def tool(name: str) -> str:
    """Resolves a host tool to an absolute path, because it is started with the container's `PATH`."""
    return shutil.which(name) or name
