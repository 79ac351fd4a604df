"""Replicated logs and their history."""

import math
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from ._channel import Channel
from ._content import Content, decode_time, decode_value, encode_value
from ._errors import MaculaError
from ._lease import FencingToken
from ._subscription import Message, read_message


@dataclass(frozen=True)
class LogEntry:
    """An entry of a log."""

    offset: int
    content: Content
    appended_at: datetime
    message: Message | None
    """The topic, headers and time of publication, if the entry was captured."""


class Log:
    """A log, whose entries are in the same order for all readers."""

    def __init__(self, channel: Channel, name: str) -> None:
        self._channel = channel
        self._name = name

    async def append(self, content: Content, *, token: FencingToken | None = None) -> int:
        """Appends an entry, and returns its offset. Fails with `conflict` if the log has seen a newer `token`."""
        fields = {"name": self._name, "token": token and str(token), **encode_value(content)}
        return int((await self._channel.request("append", **fields))["offset"])

    async def read(self, start: int = 0) -> AsyncGenerator[LogEntry, None]:
        """Yields the existing entries from the offset `start` on."""
        async for entry in self._pages({"from": start}):
            yield _entry(entry)

    async def history(
        self, pattern: str = "#", *, since: datetime | str | None = None, until: datetime | str | None = None
    ) -> AsyncGenerator[Message, None]:
        """Yields the captured messages that were published from `since` to before `until`, in order of arrival."""
        async for entry in self._pages({"pattern": pattern, "since": _time(since), "until": _time(until)}):
            yield read_message(entry)

    async def tail(self, start: int = 0) -> AsyncGenerator[LogEntry, None]:
        """Yields existing and new entries from the offset `start` on, also across reconnections."""
        fields = {"name": self._name, "from": start}
        async with aclosing(self._channel.follow("tail_log", fields)) as entries:
            async for entry in entries:
                fields["from"] = entry["offset"] + 1
                yield _entry(entry)

    async def _pages(self, fields: dict[str, Any]) -> AsyncGenerator[Any, None]:
        end = math.inf
        while fields.get("from", 0) < end:
            page = await self._channel.request("read_log", name=self._name, **fields)
            # Unlike entries, messages have no offsets that would reveal a gap.
            if "pattern" in fields and end < math.inf and (page.get("first", 0) > fields["from"] or page["end"] < end):
                raise MaculaError("not_found", "entries were deleted before they could be read")
            # A fast writer must not keep the iteration running.
            end = min(end, page["end"])
            fields["from"] = page["next"]
            for entry in page["entries"]:
                yield entry


def _time(time: datetime | str | None) -> str | None:
    """Formats a time for the gateway, which also understands ages such as `2h`."""
    if isinstance(time, datetime):
        return time.astimezone(UTC).isoformat()
    return None if time is None else str(time)


def _entry(fields: dict[str, Any]) -> LogEntry:
    message = read_message(fields) if "topic" in fields else None
    content = message.content if message else decode_value(fields)
    return LogEntry(fields["offset"], content, decode_time(fields["appended_ms"]), message)
