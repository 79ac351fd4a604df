"""The part of a connection that shared state, logs, leases and streams use."""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from ._errors import MaculaError

RETRY_DELAY = 0.5
"""Seconds before an interrupted stream or lease request is repeated."""


@dataclass(frozen=True)
class Channel:
    request: Callable[..., Awaitable[Any]]
    """Sends a command with an optional id, an optional `deadline` and its fields, and returns the response."""
    new_id: Callable[[], int]
    cancel: Callable[[int], None]
    """Cancels a request, or closes the stream that it has opened."""
    disconnection: Callable[[], asyncio.Future[None]]
    """Returns a future that completes when the current connection ends."""
    is_closed: Callable[[], bool]

    async def stream(
        self,
        what: str,
        fields: dict[str, Any],
        on_open: Callable[[], object] = lambda: None,
        deadline: float = math.inf,
    ) -> AsyncGenerator[Any, None]:
        """Yields the items of a stream, and raises `unreachable` if the connection breaks."""
        stream = self.new_id()
        try:
            await self.request(what, stream, deadline=deadline, **fields)
            disconnection = self.disconnection()
            on_open()
            while True:
                try:
                    items = (await self.request("next", deadline=deadline, stream=stream))["items"]
                except MaculaError as error:
                    if disconnection.done() and error.code == "not_found":
                        raise MaculaError("unreachable", "the connection was lost", may_have_run=True) from None
                    raise
                if not items:
                    return
                for item in items:
                    yield item
        finally:
            self.cancel(stream)

    async def follow(
        self, what: str, fields: dict[str, Any], on_open: Callable[[], object] = lambda: None
    ) -> AsyncGenerator[Any, None]:
        """Like `stream`, but opens the stream again after an outage, with the current `fields`."""
        while not self.is_closed():
            try:
                async with aclosing(self.stream(what, fields, on_open)) as items:
                    async for item in items:
                        yield item
            except MaculaError as error:
                if not is_temporary(error):
                    raise
            await asyncio.sleep(RETRY_DELAY)


def deadline_after(timeout: float | None) -> float:
    """Returns the monotonic time at which a timeout ends."""
    return math.inf if timeout is None else time.monotonic() + timeout


def is_temporary(error: MaculaError) -> bool:
    """Returns whether an outage of the gateway or of its group has caused the error."""
    return error.code in ("unreachable", "timeout", "closed")
