"""Injects one fault at a time, and observes whether it took effect."""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random

from .ledger import Ledger
from .moves import Outage
from .node import Node

KINDS = ["kill", "partition", "one-way", "pause", "full-disk", "nat"]

# Maximum time that a fault is prolonged until its effect is visible.
EFFECT_TIMEOUT_SECS = 30.0

# The text of ENOSPC in a node's log.
DISK_FULL = b"No space left on device"


class Faults:
    def __init__(self, nodes: list[Node], ledger: Ledger, random: Random) -> None:
        self.nodes = nodes
        self.ledger = ledger
        self.random = random
        self.injected: Counter[str] = Counter()
        self.effective: Counter[str] = Counter()

    async def inject(self, kind: str) -> None:
        """Injects a fault at a random node, and returns after repairing it."""
        # Each of these returns whether the fault took effect.
        methods: dict[str, Callable[[Node], Awaitable[bool]]] = {
            "kill": self._kill,
            "partition": self._partition,
            "one-way": self._cut_one_way,
            "pause": self._pause,
            "full-disk": self._fill_disk,
            "nat": self._rebind,
        }
        node = self.random.choice([node for node in self.nodes if kind != "nat" or not node.site.is_public])
        took_effect = await methods[kind](node)
        self.injected[kind] += 1
        self.effective[kind] += took_effect
        self.ledger.log(f"{kind} of {node.name} ended" + ("" if took_effect else " without a visible effect"))

    async def _kill(self, node: Node) -> bool:
        was_running = node.is_running
        async with self._outage("kill", node):
            await node.kill()
            await asyncio.sleep(self.random.uniform(1, 15))
            await node.start()
        return was_running

    async def _partition(self, node: Node) -> bool:
        return await self._cut(node, "partition", "both")

    async def _cut_one_way(self, node: Node) -> bool:
        direction = "inbound" if self.random.random() < 0.5 else "outbound"
        return await self._cut(node, f"{direction} cut", direction)

    async def _cut(self, node: Node, cause: str, direction: str) -> bool:
        async with self._outage(cause, node):
            node.site.request(f"cut {direction}")
            await asyncio.sleep(self.random.uniform(2, 30))
            return int(node.site.request("heal")) > 0

    async def _pause(self, node: Node) -> bool:
        peer = next(peer for peer in self.nodes if peer is not node)

        async def is_declared_dead() -> bool:
            return node.name not in await peer.live_members()

        was_alive = not await is_declared_dead()
        async with self._outage("pause", node):
            node.pause()
            is_dead = await _eventually(is_declared_dead)
            await asyncio.sleep(self.random.uniform(0, 20))
            node.resume()
        return was_alive and is_dead

    async def _fill_disk(self, node: Node) -> bool:
        """Keeps a disk full. Half of the time, the node is then killed before it can write what it holds in memory."""
        self.ledger.log(f"full disk of {node.name}")
        logged_bytes = node.log.stat().st_size
        end = time.monotonic() + self.random.uniform(10, 25)
        while time.monotonic() < end:
            node.disk.fill()
            await asyncio.sleep(0.1)
        took_effect = DISK_FULL in node.log.read_bytes()[logged_bytes:]
        if self.random.random() < 0.5 and node.is_running:
            async with self._outage("kill with a full disk", node):
                await node.kill()
                node.disk.free()
                await node.start()
        node.disk.free()
        return took_effect

    async def _rebind(self, node: Node) -> bool:
        node.site.is_symmetric = not node.site.is_symmetric
        kind = "symmetric" if node.site.is_symmetric else "port-preserving"

        async def is_reconnected() -> bool:
            return int(node.site.request("answered-mappings")) > 0

        async with self._outage(f"new {kind} NAT", node):
            node.site.request(f"rebind {kind}")
            return await _eventually(is_reconnected)

    @contextlib.asynccontextmanager
    async def _outage(self, cause: str, node: Node) -> AsyncIterator[None]:
        """Records that `node` is unreachable while the block runs."""
        isolated = {node.name}
        if node.site.is_public:
            # It is the only relay.
            for one, other in itertools.combinations((peer for peer in self.nodes if peer is not node), 2):
                if not await one.has_direct_path(other):
                    isolated |= {one.name, other.name}
                    self.ledger.log(f"{one.name} and {other.name} depend on their relay")
        outage = Outage(f"{cause} of {node.name}", frozenset(isolated), is_kill=cause == "kill" and len(isolated) == 1)
        self.ledger.outages.append(outage)
        self.ledger.log(outage.cause)
        try:
            yield
        finally:
            outage.ended = self.ledger.clock()


async def _eventually(condition: Callable[[], Awaitable[bool]]) -> bool:
    deadline = time.monotonic() + EFFECT_TIMEOUT_SECS
    while not await condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.5)
    return True
