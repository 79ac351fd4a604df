"""Liveness of a connection, measured in bytes: a gateway that is still sending a large message is not silent."""

from typing import Any

from websockets.asyncio.client import ClientConnection

TICK = 5.0
"""Seconds between two checks. Counting them, not the time, keeps a blocked event loop from ending a good connection."""

PING_TICKS = 3
"""Ticks until a quiet gateway is pinged."""

STALLED_TICKS = 7
"""Ticks without progress until the connection counts as lost. The gateway sends a WebSocket ping every 20 s."""

PROGRESS_BYTES = 4096
"""So many received bytes explain why the answer to a ping is late: it waits behind them."""

UPLOAD_BYTES_PER_TICK = 5000
"""The slowest upload that is waited for."""


class Watchdog:
    """Notices a connection that makes no progress."""

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.ping_at: int | None = None
        """How many sent bytes are in front of the ping that is not answered yet."""
        # How many sent bytes the gateway must have by now.
        self._arrived_bytes = 0
        # Both since the last progress.
        self._ticks = 0
        self._received_bytes = 0

    @property
    def is_quiet(self) -> bool:
        return self._ticks >= PING_TICKS

    @property
    def is_stalled(self) -> bool:
        return self._ticks >= STALLED_TICKS

    def tick(self) -> None:
        self._ticks += 1
        self._arrived_bytes = min(self._arrived_bytes + UPLOAD_BYTES_PER_TICK, self.sent_bytes)

    def received(self, count: int) -> None:
        """Anything is progress, unless a ping is overdue: then a download or an upload must be holding it up."""
        self._received_bytes += count
        if self.ping_at is None or max(self._received_bytes, self.ping_at - self._arrived_bytes) >= PROGRESS_BYTES:
            self._progress()

    def answered(self, sent_bytes: int) -> None:
        """A request is answered, with which `sent_bytes` had been sent."""
        self._arrived_bytes = max(self._arrived_bytes, sent_bytes)
        self._progress()

    def _progress(self) -> None:
        self._ticks = 0
        self._received_bytes = 0


class WatchedConnection(ClientConnection):
    """A WebSocket whose watchdog sees bytes as they arrive, before their message is complete."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.watchdog = Watchdog()

    def data_received(self, data: bytes) -> None:
        self.watchdog.received(len(data))
        super().data_received(data)
