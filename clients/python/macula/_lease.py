"""Locks and elections."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from ._channel import RETRY_DELAY, Channel, deadline_after, is_temporary
from ._content import Content, decode_value, encode_value, milliseconds
from ._errors import MaculaError

GROUP_GRACE = 2.0
"""Seconds after a timeout that the gateway allows for the round trips to its group."""

_releasing: set[asyncio.Task[None]] = set()


class FencingToken(NamedTuple):
    """A number that is larger for each later holder. Tokens can be compared, and `str` gives their usual form."""

    epoch: int
    position: int

    @classmethod
    def parse(cls, text: str) -> "FencingToken":
        return cls(*map(int, text.split(".")))

    def __str__(self) -> str:
        return f"{self.epoch}.{self.position}"


class LeaseLost(MaculaError):
    """A lock or leadership has ended while its `async with` block was running."""

    def __init__(self, name: str) -> None:
        super().__init__("lease_lost", f"the lease on {name} was lost")


@dataclass(frozen=True)
class Leader:
    """The leader of an election."""

    value: Content
    token: FencingToken
    node: str
    """Id of the leading node, or of the leading client's gateway."""


class Lease:
    """A held lock or leadership."""

    def __init__(self, channel: Channel, request: int, token: FencingToken, deadline: float = math.inf) -> None:
        self.token = token
        """Pass this to the protected resource, which should refuse a token below the highest that it has seen."""
        self._channel = channel
        self._request = request
        self._disconnection = channel.disconnection()
        self._until = -math.inf
        # The first renewal is part of the wait for the lease.
        self._deadline = deadline

    @property
    def is_held(self) -> bool:
        """Whether no other holder can have started. This reads the clock, so it is also right after a pause."""
        return _now() < self._until and not self._disconnection.done()

    async def _renew(self) -> float:
        """Returns the new end of the lease. It counts from before the request, and so precedes the group's."""
        sent = _now()
        renewed = await self._channel.request("renew", deadline=self._deadline, lease=self._request)
        self._deadline = math.inf
        return sent + float(renewed["valid_ms"]) / 1000

    async def _renew_until_lost(self) -> None:
        with suppress(TimeoutError):
            while self.is_held:
                async with asyncio.timeout(self._until - _now()):
                    await asyncio.sleep(max((self._until - _now()) / 3, 0.05))
                    try:
                        until = await self._renew()
                    except MaculaError as error:
                        if is_temporary(error) or error.code == "overloaded":
                            continue
                        return
                    # A lease that has lapsed stays lost.
                    if self.is_held:
                        self._until = until

    async def _release(self) -> None:
        self._until = -math.inf
        if not self._disconnection.done():
            # If this fails, the lease expires.
            with suppress(MaculaError, TimeoutError):
                async with asyncio.timeout(2):
                    await self._channel.request("release", lease=self._request)


class Election:
    """An election, in which the candidates form a queue and the first one leads."""

    def __init__(self, channel: Channel, name: str) -> None:
        self._channel = channel
        self._name = name

    def campaign(
        self, value: Content = b"", *, ttl: float = 10.0, timeout: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """Waits until this client leads, and resigns when the block ends. Otherwise like `Mesh.lock`."""
        return hold(self._channel, "campaign", {"name": self._name, **encode_value(value)}, ttl, timeout)

    async def observe(self) -> AsyncGenerator[Leader | None, None]:
        """Yields the leader now, after each change and after a reconnection."""
        async with aclosing(self._channel.follow("observe", {"name": self._name})) as leaders:
            async for it in leaders:
                yield it and Leader(decode_value(it), FencingToken.parse(it["token"]), it["node"])


@asynccontextmanager
async def hold(
    channel: Channel, what: str, fields: dict[str, Any], ttl: float, timeout: float | None
) -> AsyncIterator[Lease]:
    """Acquires a lease, and cancels the block if that is lost."""
    timing = {"ttl_ms": milliseconds("ttl", ttl), "wait_ms": milliseconds("timeout", timeout)}
    lease = await _acquire(channel, what, fields | timing, deadline_after(timeout) + GROUP_GRACE)
    renewing = asyncio.create_task(lease._renew_until_lost())
    scope = asyncio.timeout(None)

    async def interrupt() -> None:
        await asyncio.wait([renewing, lease._disconnection], return_when=asyncio.FIRST_COMPLETED)
        lease._until = -math.inf
        scope.reschedule(0)

    interrupting = asyncio.create_task(interrupt())
    try:
        async with scope:
            yield lease
        if not lease.is_held:
            raise LeaseLost(fields["name"])
    except TimeoutError:
        if scope.expired():
            raise LeaseLost(fields["name"]) from None
        raise
    finally:
        interrupting.cancel()
        renewing.cancel()
        if lease.is_held:
            await lease._release()
        else:
            # An unresponsive gateway must not delay the news.
            channel.cancel(lease._request)


def _release_unused(lease: Lease) -> None:
    """Releases a lease in the background. Once it may have been renewed, a mere `cancel` would leave it to expire."""
    releasing = asyncio.create_task(lease._release())
    _releasing.add(releasing)
    releasing.add_done_callback(_releasing.discard)


async def _acquire(channel: Channel, what: str, fields: dict[str, Any], deadline: float) -> Lease:
    while True:
        request = channel.new_id()
        lease = None
        try:
            granted = await channel.request(what, request, deadline=deadline, **fields)
            lease = Lease(channel, request, FencingToken.parse(granted["token"]), deadline)
            try:
                lease._until = await lease._renew()
            except asyncio.CancelledError:
                await lease._release()
                raise
            if not lease.is_held:
                raise MaculaError("timeout", "the lease expired before it arrived")
            return lease
        except BaseException as error:
            if lease and isinstance(error, MaculaError):
                _release_unused(lease)
            else:
                channel.cancel(request)
            # The place in the queue or the grant may have been lost in an outage.
            is_lost = isinstance(error, MaculaError) and (
                is_temporary(error) or error.code in ("conflict", "not_found")
            )
            if deadline < math.inf or not is_lost or channel.is_closed():
                raise
        await asyncio.sleep(RETRY_DELAY)


def _now() -> float:
    """Reads a monotonic clock that keeps running while the machine is suspended."""
    clock = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
    return time.monotonic() if clock is None else time.clock_gettime(clock)
