"""Checks that false and missing statuses are detected."""

from house.status import wrong_statuses


def test_true_statuses_pass() -> None:
    assert wrong_statuses("a", {"status/on": "online 3", "status/off": "offline 1"}, {"on": True, "off": False}) == []


def test_late_will_missing_will_and_missing_status_are_reported() -> None:
    retained = {"status/on": "offline 2", "status/off": "online 1"}
    assert wrong_statuses("a", retained, {"on": True, "off": False, "new": True}) == [
        "on is online, but a retains `offline 2`",
        "off is offline, but a retains `online 1`",
        "new is online, but a retains `nothing`",
    ]
