"""Paho's MQTT client, adapted to run on the event loop and to report each step of QoS 2 when it happens."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MessageState, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from .site import MQTT_PORT

KEEP_ALIVE_SECS = 10
SESSION_SECS = 3600
FIRST_FAILURE_CODE = 0x80


class MqttClient(Client):
    """A client without a thread, so new messages cannot interleave with retransmissions."""

    def __init__(self, name: str, uses_mqtt5: bool, is_persistent: bool) -> None:
        version = MQTTProtocolVersion.MQTTv5 if uses_mqtt5 else MQTTProtocolVersion.MQTTv311
        clean = None if uses_mqtt5 else not is_persistent
        super().__init__(CallbackAPIVersion.VERSION2, name, clean_session=clean, protocol=version)
        self.uses_mqtt5 = uses_mqtt5
        self.is_persistent = is_persistent
        # Called for each PUBLISH, unless it repeats a QoS 2 message that has not been released.
        self.on_delivery: Callable[[MQTTMessage], None] = lambda _message: None
        # Called for each PUBACK and PUBREC, with the packet identifier and whether the gateway took the message.
        self.on_answer: Callable[[int, bool], None] = lambda _packet, _is_accepted: None
        self.on_message = self._on_qos_0_or_1
        self.on_publish = self._on_completed
        self.enable_logger(logging.getLogger(name))
        self._follow_socket(asyncio.get_running_loop())

    def dial(self, address: str) -> None:
        """Sends CONNECT to a gateway, after dropping the current connection."""
        # On a second attempt, Paho forgets which messages the gateway has received and would resend them as new.
        for message in self._out_messages.values():
            if message.state == MessageState.MQTT_MS_RESEND_PUBREL:
                message.state = MessageState.MQTT_MS_WAIT_FOR_PUBCOMP
        if not self.uses_mqtt5:
            self.connect(address, MQTT_PORT, KEEP_ALIVE_SECS)
            return
        properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        properties.SessionExpiryInterval = SESSION_SECS if self.is_persistent else 0
        self.connect(address, MQTT_PORT, KEEP_ALIVE_SECS, clean_start=not self.is_persistent, properties=properties)

    def drop(self) -> None:
        """Closes the connection without DISCONNECT, so that the gateway publishes the will."""
        self._sock_close()

    def forget_received(self) -> None:
        """Discards the identifiers of unreleased messages, as MQTT requires when no session is present."""
        self._in_messages.clear()

    def _handle_publish(self) -> MQTTErrorCode:
        # Paho holds a QoS 2 message until PUBREL, so later QoS 1 messages would overtake it inside the client.
        unreleased = set(self._in_messages)
        result = super()._handle_publish()
        for packet in self._in_messages.keys() - unreleased:
            self.on_delivery(self._in_messages[packet])
        return result

    def _handle_pubrec(self) -> MQTTErrorCode:
        # PUBREC is the gateway's promise, but Paho reports only PUBCOMP and ignores the reason code of PUBREC.
        body = self._in_packet["packet"]
        self.on_answer(int.from_bytes(body[:2]), len(body) == 2 or body[2] < FIRST_FAILURE_CODE)
        return super()._handle_pubrec()

    def _on_qos_0_or_1(self, _client: Client, _data: Any, message: MQTTMessage) -> None:
        if message.qos < 2:
            self.on_delivery(message)

    def _on_completed(
        self, _client: Client, _data: Any, packet: int, reason: ReasonCode, _properties: Properties | None
    ) -> None:
        if self._out_messages[packet].qos == 1:
            self.on_answer(packet, not reason.is_failure)

    def _follow_socket(self, loop: asyncio.AbstractEventLoop) -> None:
        def opened(_client: Client, _data: Any, sock: Any) -> None:
            loop.add_reader(sock, self.loop_read)

        def closed(_client: Client, _data: Any, sock: Any) -> None:
            loop.remove_reader(sock)

        def writes(_client: Client, _data: Any, sock: Any) -> None:
            loop.add_writer(sock, self.loop_write)

        def written(_client: Client, _data: Any, sock: Any) -> None:
            loop.remove_writer(sock)

        self.on_socket_open, self.on_socket_close = opened, closed
        self.on_socket_register_write, self.on_socket_unregister_write = writes, written
