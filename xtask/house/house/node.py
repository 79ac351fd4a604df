"""A node process with a gateway."""

import asyncio
import contextlib
import os
import random
import socket
from pathlib import Path

# Generous, because startup can be slow on a loaded machine.
START_TIMEOUT_SECS = 180

# These ports are below the ephemeral range (32768 and up), so no connection takes one while its node is down.
PORTS = iter(random.sample(range(20000, 30000), 1000))


def free_port(kind: socket.SocketKind) -> int:
    for port in PORTS:
        with socket.socket(socket.AF_INET, kind) as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("no port is free")


class Node:
    """A node that keeps its ports across restarts."""

    def __init__(self, name: str, program: Path, home: Path) -> None:
        self.name, self.program, self.home = name, program, home
        self.address = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
        self.mqtt = free_port(socket.SOCK_STREAM)
        self.http = free_port(socket.SOCK_STREAM)
        self.process: asyncio.subprocess.Process | None = None

    async def start(self, seed: "Node | None" = None) -> None:
        """Starts the node and waits until it accepts MQTT connections."""
        words = ["start", "--name", self.name, "--listen", self.address, "--data-dir", str(self.home / self.name)]
        if seed:
            words += ["--join", seed.address]
        own = {
            "HOME": str(self.home),
            "MACULA_ADMIN_SOCKET": str(self.home / f"{self.name}.sock"),
            "MACULA_GATEWAY_MQTT": str(self.mqtt),
            "MACULA_GATEWAY_HTTP": str(self.http),
        }
        with (self.home / f"{self.name}.log").open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                self.program, *words, env=os.environ | own, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log
            )
        async with asyncio.timeout(START_TIMEOUT_SECS):
            while not await self._serves():
                if self.process.returncode is not None:
                    raise RuntimeError(f"{self.name} did not start: see {log.name}")
                await asyncio.sleep(0.05)

    async def _serves(self) -> bool:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", self.mqtt)
        except OSError:
            return False
        writer.close()
        return True

    async def kill(self) -> None:
        """Kills the process with SIGKILL."""
        if self.process and self.process.returncode is None:
            self.process.kill()
            await self.process.wait()
