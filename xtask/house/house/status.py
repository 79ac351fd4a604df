"""Checks the devices' retained statuses. A device publishes `online` when it connects, and its will is `offline`."""

import asyncio
import contextlib
from collections.abc import Mapping

from paho.mqtt.client import MQTTMessage

from .mqtt import MqttClient

# A payload is one of these words, followed by the number of the connection attempt that it belongs to.
ONLINE = "online"
OFFLINE = "offline"

READ_TIMEOUT_SECS = 5


def status_topic(device: str) -> str:
    return f"status/{device}"


def wrong_statuses(gateway: str, retained: Mapping[str, str], is_online: Mapping[str, bool]) -> list[str]:
    """Compares a gateway's retained payloads, by topic, with each device's true state."""
    wrong = []
    for device, is_device_online in is_online.items():
        truth = ONLINE if is_device_online else OFFLINE
        payload = retained.get(status_topic(device), "nothing")
        if payload.split(" ")[0] != truth:
            wrong.append(f"{device} is {truth}, but {gateway} retains `{payload}`")
    return wrong


async def read_statuses(address: str, expected: int) -> dict[str, str]:
    """Returns the retained statuses that a new subscriber receives from a gateway, by topic."""
    retained: dict[str, str] = {}
    complete = asyncio.Event()

    def take(message: MQTTMessage) -> None:
        if message.retain:
            retained[message.topic] = message.payload.decode()
        if len(retained) == expected:
            complete.set()

    def subscribe(*_: object) -> None:
        client.subscribe(status_topic("+"))

    client = MqttClient(f"auditor-{address}", uses_mqtt5=True, is_persistent=False)
    client.on_delivery = take
    client.on_connect = subscribe
    # The caller reports the statuses that are missing after a failure.
    with contextlib.suppress(OSError, TimeoutError):
        client.dial(address)
        async with asyncio.timeout(READ_TIMEOUT_SECS):
            await complete.wait()
    client.drop()
    return retained
