"""The scenario: starts the clients, kills the nodes in turn, and collects faults."""

import asyncio
import random
import time
from pathlib import Path

from .browser import Browser
from .device import Device
from .ledger import EXACTLY_ONCE, Ledger
from .node import Node

SENSORS = 40
DISPLAYS = 10
ROOMS = 8

# Mean interval between a sensor's reports, and the size of its occasional bursts.
REPORT_SECS = 5.0
BURST = 5

# Time for the mesh to settle after startup and after each restart.
SETTLE_SECS = 10.0
# Maximum time without progress while waiting for the last messages.
DRAIN_TIMEOUT_SECS = 60.0


class House:
    def __init__(self, program: Path, home: Path, nodes: int, browsers: int) -> None:
        self.ledger = Ledger()
        self.began = time.monotonic()
        self.kills = 0
        self.nodes = [Node(f"node{number}", program, home) for number in range(nodes)]
        gateways = [node.mqtt for node in self.nodes]
        self.sensors = [Device(f"sensor{number}", gateways, self.ledger, self.log) for number in range(SENSORS)]
        self.displays = [Device(f"display{number}", gateways, self.ledger, self.log) for number in range(DISPLAYS)]
        homes = [self.nodes[number % nodes].http for number in range(browsers)]
        self.browsers = [Browser(f"browser{at}", home, self.ledger, self.log) for at, home in enumerate(homes)]

    def log(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:7.2f} s  {text}", flush=True)

    async def run(self, minutes: float) -> list[str]:
        """Runs the scenario and returns the faults."""
        for node in self.nodes:
            await node.start(None if node is self.nodes[0] else self.nodes[0])
        for number, display in enumerate(self.displays):
            display.listen("home/#", 1 + number % 2)
        devices = self.sensors + self.displays
        async with asyncio.TaskGroup() as group:
            running = [group.create_task(device.run()) for device in devices]
            async with asyncio.timeout(DRAIN_TIMEOUT_SECS):
                for display in self.displays:
                    await display.subscribed.wait()
            running += [group.create_task(browser.run()) for browser in self.browsers]
            await asyncio.sleep(SETTLE_SECS)
            self.log(f"{len(devices)} devices and {len(self.browsers)} web pages are connected")
            reports = [group.create_task(self._report(sensor, number)) for number, sensor in enumerate(self.sensors)]
            await self._kill_in_turn(time.monotonic() + minutes * 60)
            for task in reports:
                task.cancel()
            await self._drain()
            for task in running:
                task.cancel()
        return self._faults()

    async def _report(self, sensor: Device, number: int) -> None:
        """Publishes readings with QoS 1. Every second sensor also publishes to a second topic with QoS 2."""
        topic = f"home/room{number % ROOMS}/{sensor.name}"
        while True:
            await asyncio.sleep(random.uniform(0, 2 * REPORT_SECS))
            for _ in range(random.choice([1, 1, 1, BURST])):
                if sensor.is_connected:
                    sensor.publish(f"{topic}/temperature", 1)
                    if number % 2:
                        sensor.publish(f"{topic}/energy", EXACTLY_ONCE)

    async def _kill_in_turn(self, end: float) -> None:
        turn = 0
        while time.monotonic() < end:
            node = self.nodes[turn % len(self.nodes)]
            turn += 1
            await node.kill()
            self.kills += 1
            self.log(f"killed {node.name} (MQTT port {node.mqtt})")
            await asyncio.sleep(random.uniform(1, 15))
            await node.start()
            self.log(f"restarted {node.name}")
            await asyncio.sleep(random.uniform(SETTLE_SECS, 2 * SETTLE_SECS))

    async def _drain(self) -> None:
        """Waits until all messages have arrived or progress stops."""
        fewest, deadline = None, time.monotonic() + DRAIN_TIMEOUT_SECS
        while fewest != 0 and time.monotonic() < deadline:
            await asyncio.sleep(0.5)
            outstanding = len(self.ledger.missing()) + sum(len(sensor.unacknowledged) for sensor in self.sensors)
            if fewest is None or outstanding < fewest:
                fewest, deadline = outstanding, time.monotonic() + DRAIN_TIMEOUT_SECS

    def _faults(self) -> list[str]:
        devices = self.sensors + self.displays
        clients: list[Device | Browser] = [*devices, *self.browsers]
        counts = {
            "messages": len(self.ledger.acknowledged),
            "kills": self.kills,
            "reconnections": sum(client.reconnections for client in clients),
            "takeovers": sum(device.takeovers for device in devices),
        }
        self.log(", ".join(f"{count} {what}" for what, count in counts.items()))
        latencies = sorted(wait for sensor in self.sensors for wait in sensor.latencies)
        if latencies:
            median, slow = latencies[len(latencies) // 2], latencies[len(latencies) * 99 // 100]
            self.log(
                f"acknowledged after {median:.2f} s (median), {slow:.2f} s (99 %), {latencies[-1]:.2f} s (longest)"
            )
        faults = [f"there were no {what}" for what, count in counts.items() if not count]
        faults += self.ledger.missing()
        unacknowledged = [message for device in devices for message in device.unacknowledged.values()]
        faults += [f"{message} was never acknowledged" for message in unacknowledged]
        return faults + [fault for client in clients for fault in client.faults]

    async def close(self) -> None:
        for node in self.nodes:
            await node.kill()
