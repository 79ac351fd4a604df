"""A node process with a gateway."""

import asyncio
import json
import os
import signal
from pathlib import Path
from typing import Any

from .disk import Disk
from .site import HTTP_PORT, MESH_PORT, MQTT_PORT, Site

# Generous, because startup can be slow on a loaded machine.
START_TIMEOUT_SECS = 180


class Node:
    """A node that keeps its site and its disk across restarts."""

    def __init__(self, site: Site, program: Path, home: Path) -> None:
        self.name = site.name
        self.site = site
        self.program = program
        self.disk = Disk(home / f"{self.name}.disk")
        self.log = home / f"{self.name}.log"
        self.process: asyncio.subprocess.Process | None = None
        self.environment = os.environ | {
            "HOME": str(home),
            "MACULA_ADMIN_SOCKET": str(home / f"{self.name}.sock"),
            "MACULA_GATEWAY_MQTT": f"0.0.0.0:{MQTT_PORT}",
            "MACULA_GATEWAY_HTTP": f"0.0.0.0:{HTTP_PORT}",
            "MACULA_GATEWAY_ANONYMOUS": "always",
        }

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.returncode is None

    async def start(self, ticket: str | None = None) -> None:
        """Starts the node and waits until it accepts MQTT connections."""
        words = ["ip", "netns", "exec", self.name, str(self.program), "start", "--name", self.name]
        words += ["--listen", f"0.0.0.0:{MESH_PORT}", "--data-dir", str(self.disk.data)]
        if ticket:
            words += ["--join", ticket]
        with self.log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                *words, env=self.environment, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log
            )
        async with asyncio.timeout(START_TIMEOUT_SECS):
            while not await self._serves():
                if not self.is_running:
                    raise RuntimeError(f"{self.name} did not start: see {self.log}")
                await asyncio.sleep(0.05)

    async def _serves(self) -> bool:
        try:
            _, writer = await asyncio.open_connection(self.site.address, MQTT_PORT)
        except OSError:
            return False
        writer.close()
        return True

    async def create_mesh(self, members: int) -> str:
        """Closes the mesh, because an open one limits relayed traffic. Returns a ticket for the other nodes."""
        await self.command("mesh", "create", "house")
        return (await self.command("invite", "--count", str(members))).strip()

    async def live_members(self) -> set[str]:
        """Returns the names of the members that this node has not declared dead."""
        members: list[dict[str, Any]] = json.loads(await self.command("members", "--output", "json"))
        return {member["name"] for member in members}

    async def has_direct_path(self, other: "Node") -> bool:
        """Returns whether this node is connected to `other` without a relay."""
        members: list[dict[str, Any]] = json.loads(await self.command("members", "--output", "json"))
        return any(member["name"] == other.name and member["path"] == "direct" for member in members)

    async def command(self, *words: str) -> str:
        """Runs a `macula_ctl` command on this node, and returns its output."""
        pipe = asyncio.subprocess.PIPE
        node = ["--node", self.environment["MACULA_ADMIN_SOCKET"]]
        process = await asyncio.create_subprocess_exec(
            self.program, *node, *words, env=self.environment, stdout=pipe, stderr=pipe
        )
        output, errors = await process.communicate()
        if process.returncode:
            raise RuntimeError(f"`{' '.join(words)}` failed on {self.name}: {errors.decode().strip()}")
        return output.decode()

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    async def kill(self) -> None:
        """Kills the process with SIGKILL."""
        self._signal(signal.SIGKILL)
        if self.process:
            await self.process.wait()

    def _signal(self, number: signal.Signals) -> None:
        if self.process and self.is_running:
            self.process.send_signal(number)
