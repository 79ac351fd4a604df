"""Test fixtures: a real node with a gateway, and a proxy that can interrupt connections."""

import asyncio
import json
import os
import shutil
import tempfile
from pathlib import Path

import pytest

TIMEOUT = 20
PROGRAM = os.environ.get("MACULA_CTL", "macula_ctl")


async def until(what, probe):
    """Polls `probe` until it returns a truthy value, and returns that value."""
    async with asyncio.timeout(TIMEOUT):
        while not (found := probe()):
            await asyncio.sleep(0.02)
    assert found, what
    return found


class Node:
    def __init__(self, home):
        self.home = Path(home)
        self.gateway = "127.0.0.1:0"
        self.listen = "127.0.0.1:0"
        self.environment = {}

    async def start(self, *options):
        folder = str(self.home / "data")
        started = ["start", "--listen", self.listen, "--data-dir", folder, *options]
        self.process = await self._spawn(*started, stderr=asyncio.subprocess.DEVNULL)
        async with asyncio.timeout(TIMEOUT):
            while not (listeners := await self._listeners()):
                await asyncio.sleep(0.05)
        self.gateway = listeners["gateway.http"]

    async def _listeners(self):
        shown = json.loads(await self.run("status", "-o", "json", check=False) or "{}")
        self.listen = shown.get("listen", [self.listen])[0]
        return {listener["key"]: listener["addr"] for listener in shown.get("doors", [])}

    async def run(self, *words, typed="", check=True):
        process = await self._spawn(*words)
        printed, failure = await process.communicate(typed.encode())
        assert not check or process.returncode == 0, failure.decode()
        return printed.decode().strip()

    async def kill(self):
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()

    def _spawn(self, *words, stderr=asyncio.subprocess.PIPE):
        own = {"HOME": str(self.home), "XDG_RUNTIME_DIR": str(self.home), "MACULA_GATEWAY_HTTP": self.gateway}
        return asyncio.create_subprocess_exec(
            PROGRAM,
            *words,
            env=os.environ | own | self.environment,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=stderr,
        )


class TcpProxy:
    """A TCP proxy that tests can use to interrupt connections."""

    def __init__(self, target):
        self.target = target.split(":")
        self.ends = set()
        self.is_up = True

    async def open(self):
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return f"ws://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader, writer):
        if not self.is_up:
            return writer.close()
        far_reader, far_writer = await asyncio.open_connection(*self.target)
        self.ends |= {writer, far_writer}
        await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    @staticmethod
    async def _copy(reader, writer):
        try:
            while part := await reader.read(65536):
                writer.write(part)
                await writer.drain()
        except OSError:
            pass
        writer.close()

    def cut(self):
        self.is_up = False
        for end in self.ends:
            end.transport.abort()
        self.ends.clear()

    def restore(self):
        self.is_up = True


@pytest.fixture
async def node():
    home = tempfile.mkdtemp(prefix="macula-")
    node = Node(home)
    try:
        await node.start()
        yield node
    finally:
        await node.kill()
        shutil.rmtree(home, ignore_errors=True)


@pytest.fixture
async def site(node):
    """A second node, which does not vote."""
    site = Node(node.home / "site")
    site.home.mkdir(mode=0o700)
    site.environment = {"MACULA_PLATFORM_ELIGIBLE": "false"}
    await site.start("--join", node.listen)
    async with asyncio.timeout(TIMEOUT):
        while len(json.loads(await site.run("members", "-o", "json"))) < 2:
            await asyncio.sleep(0.05)
    yield site
    await site.kill()
