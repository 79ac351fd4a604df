"""Records acknowledged and received messages, and detects losses, duplicates and reordering."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple

from .moves import Move, Outage

EXACTLY_ONCE = 2


class Message(NamedTuple):
    """The `number`-th message of a publisher, counted across its topics and connections."""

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


class Finding(NamedTuple):
    kind: str
    text: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"


class Ledger:
    """The history of a run. `violations` fail it, and `exceptions` are those that `moves` allows."""

    def __init__(self, clock: Callable[[], float], log: Callable[[str], None]) -> None:
        self.clock = clock
        self.log = log
        self.sent: Counter[str] = Counter()
        self.sent_at: dict[Message, float] = {}
        self.acknowledged: set[Message] = set()
        self.inboxes: list[Inbox] = []
        self.outages: list[Outage] = []
        self.moves: defaultdict[str, list[Move]] = defaultdict(list)
        self.violations: list[Finding] = []
        self.exceptions: list[Finding] = []

    def send(self, publisher: str, topic: str, qos: int) -> Message:
        """Allocates a publisher's next message."""
        self.sent[publisher] += 1
        message = Message(publisher, topic, qos, self.sent[publisher])
        self.sent_at[message] = self.clock()
        return message

    def open(self, subscriber: str, qos: int) -> "Inbox":
        """Returns the inbox of a subscriber that must receive every acknowledged message."""
        self.inboxes.append(Inbox(self, subscriber, qos))
        return self.inboxes[-1]

    def reconnected(
        self, client: str, previous: set[str], gateway: str, is_session_present: bool, resent: Iterable[Message]
    ) -> None:
        """Records a reconnection. `previous` are the gateways that may have owned the client's session."""
        now = self.clock()
        for outage in reversed(self.outages):
            if any(outage.separates(old, gateway, now) for old in previous):
                numbers = frozenset(message.number for message in resent)
                move = Move(client, gateway, now, outage, is_session_present, self.sent[client], numbers)
                self.moves[client].append(move)
                if not is_session_present:
                    self.exceptions.append(Finding("no session", str(move)))
                return
        if not is_session_present:
            self.fail("session lost", f"{client} found none at {gateway}, which could reach {sorted(previous)}")

    def missing(self) -> list[Finding]:
        """Returns a finding for each acknowledged message that a subscriber has not received."""
        return [
            Finding("lost", f"{inbox.subscriber} did not get {message}, sent at {self.sent_at.get(message, 0):.2f} s")
            for inbox in self.inboxes
            for message in sorted(self.acknowledged - inbox.copies.keys())
        ]

    def fail(self, kind: str, text: str) -> None:
        self.violations.append(Finding(kind, text))
        self.log(str(self.violations[-1]))


class Inbox:
    """Messages received by a subscriber with a maximum QoS of `qos`."""

    def __init__(self, ledger: Ledger, subscriber: str, qos: int) -> None:
        self.ledger = ledger
        self.subscriber = subscriber
        self.qos = qos
        self.copies: Counter[Message] = Counter()
        # For each publisher: the time of each number's first arrival, and the highest number.
        self.arrivals: defaultdict[str, dict[int, float]] = defaultdict(dict)
        self.highest: Counter[str] = Counter()

    def take(self, message: Message) -> None:
        """Records a message, and reports to the ledger if it is out of order or a forbidden duplicate."""
        self.copies[message] += 1
        if self.copies[message] == 1:
            self._check_order(message)
            self.arrivals[message.publisher][message.number] = self.ledger.clock()
            self.highest[message.publisher] = max(self.highest[message.publisher], message.number)
        elif min(self.qos, message.qos) == EXACTLY_ONCE:
            self._check_duplicate(message)

    def _check_duplicate(self, message: Message) -> None:
        moves = [move for move in self.ledger.moves[message.publisher] if message.number in move.resent]
        moves += self._own_moves(message)
        # Each move explains one more copy.
        is_allowed = self.copies[message] <= 1 + sum(move.allows_duplicates for move in moves)
        self._report("duplicated", f"{self.subscriber} got {message} again", moves, is_allowed)

    def _check_order(self, message: Message) -> None:
        """Compares a message with every later one that overtook it, because a move may explain only some."""
        arrivals = self.arrivals[message.publisher]
        allowed: tuple[str, list[Move]] | None = None
        for later in range(message.number + 1, self.highest[message.publisher] + 1):
            if later not in arrivals:
                continue
            moves = [move for move in self.ledger.moves[message.publisher] if move.divides(message.number, later)]
            moves += [move for move in self._own_moves(message) if move.at <= arrivals[later]]
            text = f"{self.subscriber} got {message} after message {later}"
            if not moves:
                self._report("reordered", text, moves, is_allowed=False)
                return
            allowed = allowed or (text, moves)
        if allowed:
            self._report("reordered", *allowed, is_allowed=True)

    def _own_moves(self, message: Message) -> list[Move]:
        """Returns the subscriber's moves that may have left `message` in a queue on the previous gateway."""
        sent_at = self.ledger.sent_at.get(message, self.ledger.clock())
        return [move for move in self.ledger.moves[self.subscriber] if move.may_have_queued(sent_at)]

    def _report(self, kind: str, text: str, moves: list[Move], is_allowed: bool) -> None:
        if is_allowed:
            self.ledger.exceptions.append(Finding(kind, f"{text}; {moves[0]}"))
        elif moves:
            # The move excuses nothing, but it is the first thing to investigate.
            self.ledger.fail(kind, f"{text}; {moves[0]}")
        else:
            self.ledger.fail(kind, text)
