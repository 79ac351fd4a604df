"""Subscriptions, and which of their messages were handled."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from ._content import Content
from ._errors import MaculaError


@dataclass(frozen=True)
class Message:
    """What was published."""

    topic: str
    content: Content
    """Text, bytes, or what the JSON says."""
    headers: dict[str, str] = field(default_factory=dict)
    content_type: str | None = None
    """Where it does not follow from the content."""
    is_retained: bool = False
    """Whether it was published before the subscription was made."""


class Handled:
    """Which messages were handled: the gateway keeps the others, and sends them again over the next connection."""

    def __init__(self) -> None:
        self._last = 0
        # Those that somebody has or waits for, in order, and with how many subscriptions.
        self._open: dict[int, int] = {}

    @property
    def up_to(self) -> int:
        """All messages up to this one were handled."""
        return next(iter(self._open), self._last + 1) - 1

    def begin(self, number: int, subscriptions: int) -> bool:
        """Whether this message is new."""
        if number <= self._last:
            return False
        self._last = number
        if subscriptions:
            self._open[number] = subscriptions
        return True

    def end(self, number: int) -> None:
        """One subscription is done with this message."""
        if number in self._open:
            self._open[number] -= 1
            if not self._open[number]:
                del self._open[number]


class Subscription:
    """Messages of a topic or pattern: `async for message in subscription`.

    A message counts as handled when the next one is asked for. `await subscription.end()` ends it.
    """

    def __init__(
        self, pattern: str, group: str | None, retained: bool, leave: Callable[["Subscription"], object]
    ) -> None:
        self.pattern = pattern
        self.group = group
        self.retained = retained
        self._leave = leave
        self._waiting: asyncio.Queue[tuple[Message, Callable[[], None]] | None] = asyncio.Queue()
        self._done: Callable[[], None] | None = None
        self.error: MaculaError | None = None
        """Why it ended by itself."""

    def put(self, message: Message, done: Callable[[], None]) -> None:
        self._waiting.put_nowait((message, done))

    def stop(self, error: MaculaError | None) -> None:
        """No more messages come."""
        self.error = error
        self._waiting.put_nowait(None)

    def release(self) -> None:
        """Counts all its messages as handled. Otherwise the gateway would stop sending to the other subscriptions."""
        self._settle()
        for _ in range(self._waiting.qsize()):
            waiting = self._waiting.get_nowait()
            if waiting:
                waiting[1]()
            self._waiting.put_nowait(waiting and (waiting[0], lambda: None))

    async def end(self) -> None:
        """Unsubscribes."""
        self.stop(None)
        self.release()
        result = self._leave(self)
        if asyncio.iscoroutine(result):
            await result

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> Message:
        self._settle()
        waiting = await self._waiting.get()
        if waiting is None:
            # Whoever asks again gets the same answer.
            self._waiting.put_nowait(None)
            if self.error:
                raise self.error
            raise StopAsyncIteration
        # Another task may have taken a message meanwhile.
        self._settle()
        message, self._done = waiting
        return message

    def _settle(self) -> None:
        done, self._done = self._done, None
        if done:
            done()
