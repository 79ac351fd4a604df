"""Records acknowledged and received messages, and detects losses, duplicates and reordering."""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

EXACTLY_ONCE = 2


class Message(NamedTuple):
    """The `number`-th message that a publisher sent to a topic."""

    publisher: str
    topic: str
    qos: int
    number: int

    def __str__(self) -> str:
        return f"message {self.number} of {self.publisher} to {self.topic} (QoS {self.qos})"

    def payload(self) -> str:
        return f"{self.publisher} {self.qos} {self.number}"

    @classmethod
    def read(cls, topic: str, payload: str) -> "Message":
        publisher, qos, number = payload.split()
        return cls(publisher, topic, int(qos), int(number))


@dataclass
class Inbox:
    """Messages received by a subscriber with a persistent session and a maximum QoS of `qos`."""

    subscriber: str
    qos: int
    copies: Counter[Message] = field(default_factory=Counter)
    latest: dict[tuple[str, str], int] = field(default_factory=dict)

    def take(self, message: Message) -> str | None:
        """Records a message. Returns a fault if it is out of order or a forbidden duplicate."""
        self.copies[message] += 1
        stream = (message.publisher, message.topic)
        latest = self.latest.get(stream, 0)
        if self.copies[message] > 1:
            is_once = min(self.qos, message.qos) == EXACTLY_ONCE
            return f"{self.subscriber} got {message} again" if is_once else None
        if message.number < latest:
            return f"{self.subscriber} got {message} after message {latest}"
        self.latest[stream] = message.number
        return None


class Ledger:
    def __init__(self) -> None:
        self.sent: Counter[tuple[str, str]] = Counter()
        self.acknowledged: set[Message] = set()
        self.inboxes: list[Inbox] = []

    def send(self, publisher: str, topic: str, qos: int) -> Message:
        """Allocates the next message from a publisher to a topic."""
        self.sent[publisher, topic] += 1
        return Message(publisher, topic, qos, self.sent[publisher, topic])

    def open(self, subscriber: str, qos: int) -> Inbox:
        self.inboxes.append(Inbox(subscriber, qos))
        return self.inboxes[-1]

    def missing(self) -> list[str]:
        """Returns a fault for each acknowledged message that a subscriber did not receive."""
        return [
            f"{inbox.subscriber} did not get {message}"
            for inbox in self.inboxes
            for message in sorted(self.acknowledged - inbox.copies.keys())
        ]
