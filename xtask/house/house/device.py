"""An MQTT client with a persistent session that fails over to another gateway."""

import asyncio
import logging
import random
import time
from collections.abc import Callable
from typing import Any

from paho.mqtt.client import Client, ConnectFlags, DisconnectFlags, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MessageState, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from .ledger import Ledger, Message

KEEP_ALIVE_SECS = 10
CONNECT_TIMEOUT_SECS = 15
SESSION_SECS = 3600


class Device:
    """A device driven entirely by the event loop, so new messages cannot interleave with retransmissions."""

    def __init__(self, name: str, gateways: list[int], ledger: Ledger, log: Callable[[str], None]) -> None:
        self.name, self.gateways, self.ledger, self.log = name, gateways, ledger, log
        # Ports of the current or attempted gateway, and of the gateway that last held the session.
        self.gateway = self.last_gateway = 0
        self.reconnections = self.takeovers = 0
        self.faults: list[str] = []
        self.filters: list[tuple[str, int]] = []
        self.unacknowledged: dict[int, Message] = {}
        # Send times of unacknowledged messages, and latencies of acknowledged ones.
        self.sent_at: dict[Message, float] = {}
        self.latencies: list[float] = []
        self.subscribed = asyncio.Event()
        # Paho's `is_connected` stays true after the gateway sends DISCONNECT.
        self.is_connected = False
        self.changed = asyncio.Event()
        self.uses_mqtt5 = random.random() < 0.5
        version = MQTTProtocolVersion.MQTTv5 if self.uses_mqtt5 else MQTTProtocolVersion.MQTTv311
        clean = None if self.uses_mqtt5 else False
        self.client = Client(CallbackAPIVersion.VERSION2, name, clean_session=clean, protocol=version)
        self.client.enable_logger(logging.getLogger(name))
        self._follow_socket(asyncio.get_running_loop())
        self.client.on_connect = self._on_connect
        self.client.on_disconnect = self._on_disconnect
        self.client.on_publish = self._on_publish
        self.client.on_subscribe = self._on_subscribe

    def listen(self, pattern: str, qos: int) -> None:
        """Adds a subscription for the first connection. Delivery faults are reported immediately."""
        inbox = self.ledger.open(self.name, qos)
        self.filters.append((pattern, qos))

        def take(_client: Client, _data: Any, message: MQTTMessage) -> None:
            if fault := inbox.take(Message.read(message.topic, message.payload.decode())):
                self._fail(fault)

        self.client.on_message = take

    def publish(self, topic: str, qos: int) -> None:
        message = self.ledger.send(self.name, topic, qos)
        sent = self.client.publish(topic, message.payload(), qos)
        self.unacknowledged[sent.mid] = message
        self.sent_at[message] = time.monotonic()

    async def run(self) -> None:
        """Keeps the device connected until cancelled."""
        while True:
            if self.is_connected:
                self.client.loop_misc()
                await self._wait(1)
                continue
            self.gateway = random.choice([port for port in self.gateways if port != self.gateway])
            try:
                self._connect()
            except OSError:
                await asyncio.sleep(random.uniform(0.2, 1))
                continue
            if not await self._wait(CONNECT_TIMEOUT_SECS):
                self.log(f"{self.name} got no response from {self.gateway} after {CONNECT_TIMEOUT_SECS} s")

    def _connect(self) -> None:
        # On a second attempt, Paho forgets which messages the gateway has received and would resend them as
        # new.
        for message in self.client._out_messages.values():
            if message.state == MessageState.MQTT_MS_RESEND_PUBREL:
                message.state = MessageState.MQTT_MS_WAIT_FOR_PUBCOMP
        if not self.uses_mqtt5:
            self.client.connect("127.0.0.1", self.gateway, KEEP_ALIVE_SECS)
            return
        properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        properties.SessionExpiryInterval = SESSION_SECS
        self.client.connect("127.0.0.1", self.gateway, KEEP_ALIVE_SECS, clean_start=False, properties=properties)

    async def _wait(self, seconds: float) -> bool:
        """Returns whether the connection opened or closed within `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self.changed.wait()
        except TimeoutError:
            return False
        self.changed.clear()
        return True

    def _follow_socket(self, loop: asyncio.AbstractEventLoop) -> None:
        client = self.client

        def opened(_client: Client, _data: Any, sock: Any) -> None:
            loop.add_reader(sock, client.loop_read)

        def closed(_client: Client, _data: Any, sock: Any) -> None:
            loop.remove_reader(sock)

        def writes(_client: Client, _data: Any, sock: Any) -> None:
            loop.add_writer(sock, client.loop_write)

        def written(_client: Client, _data: Any, sock: Any) -> None:
            loop.remove_writer(sock)

        client.on_socket_open, client.on_socket_close = opened, closed
        client.on_socket_register_write, client.on_socket_unregister_write = writes, written

    def _on_connect(
        self, client: Client, _data: Any, flags: ConnectFlags, reason: ReasonCode, _properties: Properties | None
    ) -> None:
        self.changed.set()
        if reason.is_failure:
            self.log(f"{self.name} was refused by {self.gateway}: {reason}")
            return
        self.is_connected = True
        if self.last_gateway:
            self.reconnections += 1
            self.takeovers += flags.session_present and self.gateway != self.last_gateway
            if not flags.session_present:
                self._fail(f"{self.name} lost its session when it connected to {self.gateway}")
        self.last_gateway = self.gateway
        if self.filters and not self.subscribed.is_set():
            client.subscribe(self.filters)

    def _on_disconnect(
        self, _client: Client, _data: Any, flags: DisconnectFlags, reason: ReasonCode, _more: Properties | None
    ) -> None:
        self.is_connected = False
        self.changed.set()
        if flags.is_disconnect_packet_from_server:
            self._fail(f"{self.name} was disconnected by {self.gateway}: {reason}")

    def _on_subscribe(
        self, _client: Client, _data: Any, _packet: int, reasons: list[ReasonCode], _more: Properties | None
    ) -> None:
        if any(reason.is_failure for reason in reasons):
            self._fail(f"{self.name} failed to subscribe: {reasons}")
        self.subscribed.set()

    def _on_publish(
        self, _client: Client, _data: Any, packet: int, reason: ReasonCode, _properties: Properties | None
    ) -> None:
        message = self.unacknowledged.pop(packet)
        self.latencies.append(time.monotonic() - self.sent_at.pop(message))
        if reason.is_failure:
            self.log(f"{message} was refused: {reason}")
        else:
            self.ledger.acknowledged.add(message)

    def _fail(self, fault: str) -> None:
        self.faults.append(fault)
        self.log(fault)
