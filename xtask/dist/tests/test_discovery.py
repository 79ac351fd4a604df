"""Tests the program that passes discovery messages on to Home Assistant."""

import io
import json
from typing import Any

import pytest

from debian.discovery import convert, messages


def converted(site: str, configuration: object) -> Any:
    payload = json.dumps(configuration, indent=2).encode()
    return json.loads(convert(f"sites/{site}/homeassistant/lock/door/config", payload)[1])


def test_every_topic_stays_in_its_site() -> None:
    configuration = {
        "~": "zigbee2mqtt/door",
        "name": "zigbee2mqtt/door",
        "stat_t": "~",
        "command_topic": "sites/shop/zigbee2mqtt/door/set",
        "availability": [{"t": "~/availability"}, {"topic": "tele/~"}],
        "cmps": {"light": {"~": "other", "bri_cmd_t": "~/set", "json_attributes_topic": "#"}},
    }
    assert converted("van", configuration) == {
        "name": "zigbee2mqtt/door",
        "stat_t": "sites/van/zigbee2mqtt/door",
        "command_topic": "sites/van/sites/shop/zigbee2mqtt/door/set",
        "availability": [
            {"t": "sites/van/zigbee2mqtt/door/availability"},
            {"topic": "sites/van/tele/zigbee2mqtt/door"},
        ],
        "cmps": {"light": {"bri_cmd_t": "sites/van/other/set", "json_attributes_topic": "sites/van/#"}},
    }


def test_no_site_can_claim_the_ids_of_another() -> None:
    device = {"ids": ["hub"], "via_device": "bridge", "cns": [["mac", "02:00"]]}
    assert converted("van", {"unique_id": 7, "dev": device}) == {
        "unique_id": "van__7",
        "dev": {"ids": ["van__hub"], "via_device": "van__bridge", "cns": [["van__mac", "02:00"]]},
    }
    names = {"object_id": "door", "def_ent_id": "lock.shop__door", "group": ["shop__u"]}
    assert converted("van", names) == {
        "object_id": "van__door",
        "def_ent_id": "lock.van__shop__door",
        "group": ["van__shop__u"],
    }
    sources = ["a/homeassistant/lock/_b/c", "a_/homeassistant/lock/b/c", "a__b/homeassistant/lock/c"]
    assert len({convert(f"sites/{source}/config", b"")[0] for source in sources}) == len(sources)


def test_a_removal_is_passed_on() -> None:
    removal = convert("sites/van/homeassistant/lock/0x12/door/config", b"")
    assert removal == ("homeassistant/lock/van__0x12/door/config", b"")


@pytest.mark.parametrize(("length", "topics"), [(60_000, 1_000), (256, 250_000)])
def test_a_payload_that_would_expand_too_far_is_refused(length: int, topics: int) -> None:
    with pytest.raises(ValueError, match="more than"):
        converted("van", {"~": "x" * length, "t": ["~"] * topics})


@pytest.mark.parametrize(
    "payload",
    [b"{}\nsites/shop/door/set UNLOCK", b"[]", b"\xff", b"[" * 100_000, b'{"cns": [1]}', b'{"max": 1e999}'],
)
def test_a_malformed_payload_is_refused(payload: bytes) -> None:
    with pytest.raises(ValueError):
        convert("sites/van/homeassistant/lock/door/config", payload)


def test_a_line_break_in_a_topic_starts_no_message() -> None:
    forged = "sites/van/homeassistant/a\nsites/shop/homeassistant/lock/door/config"
    [(topic, payload)] = messages(io.BytesIO(forged.encode() + b"\0" + b"7b7d\n"))
    assert (topic, payload) == (forged, b"{}")
    with pytest.raises(ValueError):
        convert(topic, payload)
