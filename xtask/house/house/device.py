"""An MQTT client with a persistent session and a retained status, which fails over to another gateway."""

import asyncio
import contextlib
import logging
from collections import Counter
from random import Random
from typing import Any

from paho.mqtt.client import Client, ConnectFlags, DisconnectFlags
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from .ledger import Ledger, Message
from .mqtt import MqttClient
from .status import OFFLINE, ONLINE, status_topic

CONNECT_TIMEOUT_SECS = 15

# A fault can make a gateway close a connection for these reasons, and for no others.
EXPECTED_DISCONNECTS = {
    "Implementation specific error",
    "Keep alive timeout",
    "Server busy",
    "Session taken over",
}


class Device:
    def __init__(self, name: str, gateways: dict[str, str], ledger: Ledger, random: Random, uses_mqtt5: bool) -> None:
        """Creates a device. `gateways` maps the nodes' names to their addresses."""
        self.name = name
        self.gateways = gateways
        self.ledger = ledger
        self.random = random
        self.logger = logging.getLogger(name)
        # The current or attempted gateway, and the one that last accepted a connection.
        self.gateway = ""
        self.last_gateway = ""
        # Gateways that may own the session: the last one, and those that have left a CONNECT unanswered since.
        self.possible_owners: set[str] = set()
        self.attempts = 0
        self.counts: Counter[str] = Counter()
        self.filters: list[tuple[str, int]] = []
        self.subscribed = asyncio.Event()
        self.unacknowledged: dict[int, Message] = {}
        self.latencies: list[float] = []
        self.is_switched_on = True
        # Paho's `is_connected` stays true after the gateway sends DISCONNECT.
        self.is_connected = False
        self.changed = asyncio.Event()
        self.client = MqttClient(name, uses_mqtt5, is_persistent=True)
        self.client.on_connect = self._on_connect
        self.client.on_disconnect = self._on_disconnect
        self.client.on_subscribe = self._on_subscribe
        self.client.on_answer = self._on_answer

    def listen(self, pattern: str, qos: int) -> None:
        """Adds a subscription, which the device makes whenever it finds no session."""
        inbox = self.ledger.open(self.name, qos)
        self.filters.append((pattern, qos))

        def take(topic: str, payload: str) -> None:
            self.logger.info("got %s", payload)
            inbox.take(Message.read(topic, payload))

        self.client.on_delivery = lambda message: take(message.topic, message.payload.decode())

    def publish(self, topic: str, qos: int) -> None:
        message = self.ledger.send(self.name, topic, qos)
        sent = self.client.publish(topic, message.payload(), qos)
        self.logger.info("message %d is m%d", message.number, sent.mid)
        self.unacknowledged[sent.mid] = message

    def switch_off(self) -> None:
        """Drops the connection. The device keeps its session state."""
        self.logger.info("switched off")
        self.is_switched_on = False
        self.is_connected = False
        self.client.drop()
        self.changed.set()

    def switch_on(self) -> None:
        if not self.is_switched_on:
            self.is_switched_on = True
            self.changed.set()

    async def run(self) -> None:
        """Keeps the device connected while it is switched on, until cancelled."""
        while True:
            if self.is_connected:
                self.client.loop_misc()
                await self._wait(1)
            elif self.is_switched_on:
                await self._connect()
                if not self.is_connected:
                    self.client.drop()
                    await asyncio.sleep(self.random.uniform(0.2, 1))
            else:
                await self._wait(1)

    async def _connect(self) -> None:
        self.gateway = self.random.choice(list(self.gateways))
        self.attempts += 1
        self.logger.info("attempt %d, at %s", self.attempts, self.gateway)
        self.client.will_set(status_topic(self.name), f"{OFFLINE} {self.attempts}", qos=1, retain=True)
        try:
            self.client.dial(self.gateways[self.gateway])
        except OSError:
            return
        self.possible_owners.add(self.gateway)
        await self._wait(CONNECT_TIMEOUT_SECS)

    async def _wait(self, seconds: float) -> None:
        """Waits up to `seconds` for the connection to open or close."""
        self.changed.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.changed.wait()

    def _on_connect(
        self, _client: Client, _data: Any, flags: ConnectFlags, reason: ReasonCode, _properties: Properties | None
    ) -> None:
        self.changed.set()
        if reason.is_failure:
            self.counts["refused connections"] += 1
            return
        self.is_connected = True
        if self.last_gateway:
            self.counts["reconnections"] += 1
            self.counts["takeovers"] += flags.session_present and self.gateway != self.last_gateway
            resent = self.unacknowledged.values()
            self.ledger.reconnected(self.name, self.possible_owners, self.gateway, flags.session_present, resent)
        self.last_gateway = self.gateway
        self.possible_owners = {self.gateway}
        if not flags.session_present:
            self.client.forget_received()
            self.subscribed.clear()
        # Paho resends its messages after this callback, and new packets must follow them.
        asyncio.get_running_loop().call_soon(self._announce)

    def _announce(self) -> None:
        if not self.is_connected:
            return
        if self.filters and not self.subscribed.is_set():
            self.client.subscribe(self.filters)
        self.client.publish(status_topic(self.name), f"{ONLINE} {self.attempts}", qos=1, retain=True)

    def _on_disconnect(
        self, _client: Client, _data: Any, flags: DisconnectFlags, reason: ReasonCode, _more: Properties | None
    ) -> None:
        self.logger.info("disconnected from %s: %s", self.gateway, reason)
        self.is_connected = False
        self.changed.set()
        if not flags.is_disconnect_packet_from_server:
            return
        self.counts["disconnects by a gateway"] += 1
        if str(reason) not in EXPECTED_DISCONNECTS:
            self.ledger.fail("disconnected", f"{self.gateway} disconnected {self.name}: {reason}")

    def _on_subscribe(
        self, _client: Client, _data: Any, _packet: int, reasons: list[ReasonCode], _more: Properties | None
    ) -> None:
        if any(reason.is_failure for reason in reasons):
            self.ledger.fail("not subscribed", f"{self.gateway} refused {self.name}: {reasons[0]}")
        else:
            self.subscribed.set()

    def _on_answer(self, packet: int, is_accepted: bool) -> None:
        message = self.unacknowledged.pop(packet, None)
        if message is None:
            return
        if is_accepted:
            self.latencies.append(self.ledger.clock() - self.ledger.sent_at[message])
            self.ledger.acknowledged.add(message)
        else:
            self.counts["refused messages"] += 1
