"""Checks that the ledger detects injected faults."""

from house.ledger import EXACTLY_ONCE, Inbox, Ledger, Message


def message(number: int, qos: int = EXACTLY_ONCE) -> Message:
    return Message("sensor1", "home/hall/sensor1", qos, number)


def test_payload_round_trips() -> None:
    sent = message(7)
    assert Message.read(sent.topic, sent.payload()) == sent


def test_undelivered_acknowledged_message_is_reported() -> None:
    ledger = Ledger()
    complete, lossy = ledger.open("display1", 1), ledger.open("display2", 1)
    first, second, unpromised = (ledger.send("sensor1", "home/hall/sensor1", 1) for _ in range(3))
    ledger.acknowledged |= {first, second}
    for inbox, got in (complete, [first, second]), (lossy, [first, unpromised]):
        assert [inbox.take(each) for each in got] == [None] * len(got)
    assert ledger.missing() == [f"display2 did not get {second}"]


def test_duplicates_are_faults_only_with_qos_2() -> None:
    for asked, sent, is_fault in (2, 2, True), (1, 2, False), (2, 1, False):
        inbox = Inbox("display1", asked)
        assert inbox.take(message(1, sent)) is None
        assert (inbox.take(message(1, sent)) is not None) == is_fault, (asked, sent)


def test_first_deliveries_must_be_in_order() -> None:
    inbox = Inbox("display1", 1)
    assert [inbox.take(message(number)) for number in (1, 3, 1, 3, 4)] == [None] * 5
    assert inbox.take(message(2)) == f"display1 got {message(2)} after message 4"
    other = Message("sensor2", "home/hall/sensor1", 2, 1)
    assert inbox.take(other) is None, "ordering is tracked per publisher"
