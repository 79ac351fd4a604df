"""The only exception to the delivery guarantees that the simulation can cause (limit 3 in docs/reference/delivery.md).

Order and QoS 2 deduplication do not span a client's move to a gateway that cannot reach its previous one. If that
one was killed and a replica has the session, QoS 2 deduplication does. No message may be lost. The other two limits
cannot apply, because no disk is destroyed and all subscriptions exist before the first fault.
"""

import math
from dataclasses import dataclass

# Time that nodes get to reconnect after a fault has ended.
RECOVERY_SECS = 10.0


@dataclass
class Outage:
    """A period in which the `isolated` nodes cannot reach any other node."""

    cause: str
    isolated: frozenset[str]
    is_kill: bool = False
    ended: float = math.inf

    @property
    def recovered(self) -> float:
        return self.ended + RECOVERY_SECS

    def separates(self, one: str, other: str, now: float) -> bool:
        return now <= self.recovered and one != other and bool(self.isolated & {one, other})


@dataclass(frozen=True)
class Move:
    """A client's connection to a gateway that could not reach its previous one."""

    client: str
    gateway: str
    at: float
    outage: Outage
    is_session_present: bool
    # Number of the client's last message before the move, and the numbers that it resends.
    last_sent: int
    resent: frozenset[int]

    def __str__(self) -> str:
        session = "session present" if self.is_session_present else "no session"
        return f"{self.client} moved to {self.gateway} at {self.at:.2f} s ({self.outage.cause}, {session})"

    @property
    def allows_duplicates(self) -> bool:
        return not (self.is_session_present and self.outage.is_kill)

    def divides(self, earlier: int, later: int) -> bool:
        """Returns whether the client sent message `earlier` only before the move, and `later` after it."""
        return not self._is_sent_after(earlier) and self._is_sent_after(later)

    def may_have_queued(self, sent_at: float) -> bool:
        """Returns whether a message could be in the queue that the client left behind."""
        return sent_at <= self.outage.recovered

    def _is_sent_after(self, number: int) -> bool:
        return number > self.last_sent or number in self.resent
