"""Stall detection. Progress is measured in bytes, so a large message in transit is not mistaken for silence."""

from typing import Any

from websockets.asyncio.client import ClientConnection

TICK = 5.0
"""Seconds between checks. Ticks are counted, not timed, so a blocked event loop does not cause a
disconnection.
"""

PING_TICKS = 3
"""Number of idle ticks before the gateway is pinged."""

STALLED_TICKS = 7
"""Number of ticks without progress before disconnecting. The gateway sends a WebSocket ping every 20 s."""

PROGRESS_BYTES = 4096
"""Number of bytes that indicates a transfer in progress, which may delay the reply to a ping."""

UPLOAD_BYTES_PER_TICK = 5000
"""Minimum upload rate that the watchdog tolerates."""


class Watchdog:
    """Detects a stalled connection."""

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.ping_at: int | None = None
        """Value of `sent_bytes` when the outstanding ping was sent."""
        self.partial_bytes = 0
        """Number of bytes received since the last complete message."""
        # Number of sent bytes that the gateway should have received by now.
        self._arrived_bytes = 0
        # Both counters are reset on progress.
        self._ticks = 0
        self._received_bytes = 0

    @property
    def is_quiet(self) -> bool:
        return self._ticks >= PING_TICKS

    @property
    def is_stalled(self) -> bool:
        return self._ticks >= STALLED_TICKS

    def is_transferring(self, sent_bytes: int) -> bool:
        """Returns whether a large message may be delaying the response to the request that ended at `sent_bytes`."""
        return max(self.partial_bytes, sent_bytes - self._arrived_bytes) >= PROGRESS_BYTES

    def tick(self) -> None:
        self._ticks += 1
        self._arrived_bytes = min(self._arrived_bytes + UPLOAD_BYTES_PER_TICK, self.sent_bytes)

    def received(self, count: int) -> None:
        """Records received bytes. While a ping is outstanding, only a large transfer counts as progress."""
        self._received_bytes += count
        self.partial_bytes += count
        if self.ping_at is None or max(self._received_bytes, self.ping_at - self._arrived_bytes) >= PROGRESS_BYTES:
            self._progress()

    def answered(self, sent_bytes: int) -> None:
        """Records a response, which proves that the gateway received the first `sent_bytes` bytes."""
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
