"""Checks that the ledger detects injected bugs, and that it allows only what a move without a session explains."""

from collections.abc import Iterable

import pytest

from house.ledger import EXACTLY_ONCE, Ledger, Message
from house.moves import RECOVERY_SECS, Outage


class Run:
    """A ledger with a manual clock, one sensor and one display."""

    def __init__(self, qos: int = EXACTLY_ONCE) -> None:
        self.now = 0.0
        self.ledger = Ledger(lambda: self.now, lambda _text: None)
        self.inbox = self.ledger.open("display", qos)

    def send(self, qos: int = EXACTLY_ONCE, topic: str = "home/hall", publisher: str = "sensor") -> Message:
        self.now += 1
        message = self.ledger.send(publisher, topic, qos)
        self.ledger.acknowledged.add(message)
        return message

    def receive(self, *messages: Message) -> None:
        for message in messages:
            self.now += 1
            self.inbox.take(message)

    def isolate(self, node: str) -> Outage:
        self.ledger.outages.append(Outage("partition", frozenset([node])))
        return self.ledger.outages[-1]

    def heal(self, outage: Outage) -> None:
        outage.ended = self.now
        self.now += RECOVERY_SECS + 1

    def move(self, client: str, is_session_present: bool = False, resent: Iterable[Message] = ()) -> None:
        self.now += 1
        self.ledger.reconnected(client, {"a"}, "b", is_session_present, resent)

    def violations(self) -> list[str]:
        return [finding.kind for finding in self.ledger.violations + self.ledger.missing()]

    def exceptions(self) -> list[str]:
        return [finding.kind for finding in self.ledger.exceptions]


def test_payload_round_trips() -> None:
    sent = Run().send()
    assert Message.read(sent.topic, sent.payload()) == sent


def test_only_acknowledged_messages_must_arrive_at_every_subscriber() -> None:
    run = Run()
    lossy = run.ledger.open("lossy", 1)
    first, second = run.send(), run.send()
    run.ledger.send("sensor", "home/hall", 1)
    run.receive(first, second)
    lossy.take(first)
    assert [str(finding) for finding in run.ledger.missing()] == [f"lost: lossy did not get {second}, sent at 2.00 s"]


@pytest.mark.parametrize(("subscribed", "sent", "expected"), [(2, 2, ["duplicated"]), (1, 2, []), (2, 1, [])])
def test_duplicates_are_violations_only_with_qos_2(subscribed: int, sent: int, expected: list[str]) -> None:
    run = Run(subscribed)
    message = run.send(sent)
    run.receive(message, message)
    assert run.violations() == expected


def test_order_spans_topics_and_qualities() -> None:
    run = Run()
    first, second = run.send(2, "home/energy"), run.send(1, "home/temperature")
    run.receive(second, first)
    assert run.violations() == ["reordered"]


def test_order_ignores_other_publishers_and_redeliveries() -> None:
    run = Run(1)
    other, first, second = run.send(publisher="other"), run.send(), run.send()
    run.receive(first, second, first, other)
    assert run.violations() == []


def test_session_may_be_absent_only_while_the_gateways_are_separated() -> None:
    run = Run()
    run.isolate("c")
    run.move("sensor")
    assert run.violations() == ["session lost"]
    outage = run.isolate("a")
    run.move("sensor")
    assert (run.violations(), run.exceptions()) == (["session lost"], ["no session"])
    run.heal(outage)
    run.move("sensor")
    assert run.violations() == ["session lost"] * 2


def test_session_must_be_present_on_the_same_gateway() -> None:
    run = Run()
    run.isolate("a")
    run.ledger.reconnected("sensor", {"a"}, "a", False, [])
    assert run.violations() == ["session lost"]


@pytest.mark.parametrize("client", ["sensor", "display"])
@pytest.mark.parametrize("is_session_present", [False, True])
def test_move_after_a_kill_excuses_duplicates_only_without_a_session(client: str, is_session_present: bool) -> None:
    run = Run()
    run.isolate("a").is_kill = True
    stranded, in_flight = run.send(), run.send()
    run.move(client, is_session_present, resent=[in_flight] if client == "sensor" else [])
    run.receive(in_flight, stranded, in_flight)
    if is_session_present:
        assert (run.violations(), run.exceptions()) == (["duplicated"], ["reordered"])
    else:
        assert (run.violations(), run.exceptions()) == ([], ["no session", "reordered", "duplicated"])


@pytest.mark.parametrize("client", ["sensor", "display"])
def test_move_excuses_neither_a_loss_nor_a_third_copy(client: str) -> None:
    run = Run()
    run.isolate("a")
    _lost, in_flight = run.send(), run.send()
    run.move(client, resent=[in_flight])
    run.receive(in_flight, in_flight, in_flight)
    assert run.violations() == ["duplicated", "lost"]


def test_publishers_move_excuses_nothing_on_one_side_of_it() -> None:
    run = Run()
    run.isolate("a")
    first, second = run.send(), run.send()
    run.move("sensor")
    third, fourth = run.send(), run.send()
    run.receive(fourth, third)
    # The move explains why `third` and `fourth` overtook `first`, but not why `second` did.
    run.receive(second, first)
    assert run.violations() == ["reordered"] * 2
    run.receive(second)
    assert run.violations() == ["reordered", "reordered", "duplicated"]


def test_subscribers_move_excuses_nothing_before_it_or_after_the_outage() -> None:
    run = Run()
    outage = run.isolate("a")
    first, second = run.send(), run.send()
    run.receive(second)
    run.move("display")
    run.receive(first)
    run.heal(outage)
    third, fourth = run.send(), run.send()
    run.receive(fourth, third, third)
    assert run.violations() == ["reordered", "reordered", "duplicated"]


def test_another_clients_move_excuses_nothing() -> None:
    run = Run()
    run.isolate("a")
    first = run.send()
    run.move("other")
    run.receive(run.send(), first, first)
    assert run.violations() == ["reordered", "duplicated"]
