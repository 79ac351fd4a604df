"""Shared state."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, Literal

from ._channel import Channel
from ._content import Content, decode_value, encode_value, milliseconds

Kind = Literal["lww", "mv", "counter", "set", "map"]


class SharedState:
    """A shared object, or a field of a map. Its first change creates it and determines its kind."""

    def __init__(self, channel: Channel, name: str, path: tuple[str, ...], kind: Kind | None) -> None:
        self._channel = channel
        self._location: dict[str, Any] = {"name": name, "path": path, "kind": kind}

    async def get(self) -> Content:
        """Returns a register's value, a counter's `int`, a set's `list` or a map's `dict`, or `None` if there is none.

        An `mv` register gives the list of its concurrent values.
        """
        return _value((await self._channel.request("get_state", **self._location))["object"])

    async def set(self, value: Content, *, lifetime: float | None = None) -> None:
        """Writes a register, which expires after `lifetime` seconds if that is set."""
        await self._change("set", value, for_ms=milliseconds("lifetime", lifetime))

    async def increment(self, by: int = 1) -> int:
        """Adds to a counter, and returns its value as the gateway sees it."""
        return int((await self._change("incr", by))["count"])

    async def add(self, element: Content) -> None:
        """Adds an element to a set."""
        await self._change("add", element)

    async def remove(self, element: Content) -> None:
        """Removes an element from a set."""
        await self._change("remove", element)

    async def delete(self) -> bool:
        """Deletes the object or field, and returns whether it existed."""
        return bool((await self._channel.request("delete_state", **self._location))["was_there"])

    async def watch(self) -> AsyncGenerator[Content, None]:
        """Yields the value now, after each change and after a reconnection. Quick changes may be merged."""
        async with aclosing(self._channel.follow("watch_state", self._location)) as objects:
            async for found in objects:
                yield _value(found)

    async def _change(self, change: str, value: Content, **options: Any) -> Any:
        fields = self._location | encode_value(value) | options
        return await self._channel.request("change_state", change=change, **fields)


def _value(found: dict[str, Any] | None) -> Content:
    match found:
        case {"count": count}:
            return count
        case {"values": values} | {"elements": values}:
            return [decode_value(value) for value in values]
        case {"fields": fields}:
            return {field["field"]: _value(field) for field in fields}
    return None if found is None else decode_value(found)
