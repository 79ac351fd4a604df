"""Subscriptions and acknowledgement tracking."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from ._content import Content, decode, decode_time
from ._errors import MaculaError


@dataclass(frozen=True)
class Message:
    """A received message."""

    topic: str
    content: Content
    """A `str`, bytes, or a parsed JSON value."""
    headers: dict[str, str] = field(default_factory=dict)
    content_type: str | None = None
    """Media type, if it is not implied by the content."""
    is_retained: bool = False
    """Whether it was published before the subscription was made."""
    sequence: int | None = None
    """Position in a durable subscription, which stays the same if the message is delivered again."""
    time: datetime | None = field(default=None, compare=False)
    """Time of publication, for a message of a durable subscription or a captured log."""
    is_time_uncertain: bool = field(default=False, compare=False)
    """Whether that time comes from a clock that could not be verified."""


def read_message(fields: dict[str, Any]) -> Message:
    return Message(
        fields["topic"],
        decode(fields),
        fields.get("headers", {}),
        fields.get("content_type"),
        fields.get("retained", False),
        fields.get("sequence"),
        decode_time(fields["published_ms"]) if "published_ms" in fields else None,
        fields.get("time_uncertain", False),
    )


class AckTracker:
    """Tracks handled messages. The gateway redelivers unacknowledged ones after a reconnection."""

    def __init__(self) -> None:
        self._last = 0
        # Unhandled messages in order, each with the number of subscriptions that have yet to handle it.
        self._open: dict[int, int] = {}

    @property
    def up_to(self) -> int:
        """Highest sequence number up to which all messages have been handled."""
        return next(iter(self._open), self._last + 1) - 1

    def begin(self, number: int, subscriptions: int) -> bool:
        """Starts tracking a message. Returns `False` for a duplicate."""
        if number <= self._last:
            return False
        self._last = number
        if subscriptions:
            self._open[number] = subscriptions
        return True

    def end(self, number: int) -> None:
        """Records that one subscription has handled the message."""
        if number in self._open:
            self._open[number] -= 1
            if not self._open[number]:
                del self._open[number]


class Subscription:
    """An async iterator over the messages of a topic or pattern.

    A message is acknowledged when the next one is requested. Call `await subscription.end()` to unsubscribe.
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
        """The error that ended the subscription, if any."""

    def put(self, message: Message, done: Callable[[], None]) -> None:
        self._waiting.put_nowait((message, done))

    def stop(self, error: MaculaError | None) -> None:
        """Ends the iteration after the queued messages, raising `error` if it is set."""
        self.error = error
        self._waiting.put_nowait(None)

    def release(self) -> None:
        """Acknowledges all queued messages, so that the gateway keeps sending to the other subscriptions."""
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
            # Put the end marker back, so that later calls also see it.
            self._waiting.put_nowait(None)
            if self.error:
                raise self.error
            raise StopAsyncIteration
        # Another task may have taken a message while this one was waiting.
        self._settle()
        message, self._done = waiting
        return message

    def _settle(self) -> None:
        done, self._done = self._done, None
        if done:
            done()


class DurableSubscription(Subscription):
    """A subscription whose messages stay on the gateway until they are acknowledged."""

    def __init__(self, pattern: str, name: str, leave: Callable[[Subscription], object]) -> None:
        super().__init__(pattern, None, False, leave)
        self.name = name
        self.filter: str | None = None
        self.request = 0
        """Id of the latest subscribe request."""
        self.is_active = False
        """Whether the first subscribe request has succeeded."""
        self.acks = AckTracker()
        self.acknowledged = 0
        """Highest sequence number that was acknowledged to the gateway."""

    def stop(self, error: MaculaError | None) -> None:
        """Ends the iteration at once, because the queued messages go to the next consumer."""
        while not self._waiting.empty():
            self._waiting.get_nowait()
        super().stop(error)

    def release(self) -> None:
        """Acknowledges only the message that the application has received last."""
        self._settle()

    def decline(self) -> None:
        """Leaves the message that the application has received last unacknowledged."""
        self._done = None
