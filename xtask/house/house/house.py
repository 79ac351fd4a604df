"""The scenario: starts the nodes and clients, injects rounds of faults, and waits for the results."""

import asyncio
import logging
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

from .browser import Browser
from .device import Device
from .faults import Faults
from .ledger import EXACTLY_ONCE, Ledger
from .node import Node
from .site import HTTP_PORT, Site
from .status import read_statuses, wrong_statuses

SENSORS = 40
DISPLAYS = 10
BROWSERS = 2
ROOMS = 8

# Mean interval between a sensor's reports, and the size of its occasional bursts.
REPORT_SECS = 5.0
BURST = 5

# Mean times for which a device is switched on and off. Switching makes devices move during faults that leave their
# connections intact.
ON_SECS = 60.0
OFF_SECS = 10.0

# Time for the mesh to settle after startup and after each fault.
SETTLE_SECS = 10.0
# Maximum time without progress while waiting for the last messages.
DRAIN_TIMEOUT_SECS = 60.0
# Maximum time for the statuses to become true.
STATUS_TIMEOUT_SECS = 60.0
# Time in which a late will could still falsify a status. A restarted gateway publishes wills after 30 s.
LATE_WILL_SECS = 35.0


@dataclass(frozen=True)
class Options:
    program: Path
    minutes: float
    nodes: int
    faults: list[str]
    seed: int


class House:
    def __init__(self, options: Options, home: Path) -> None:
        self.options = options
        self.home = home
        self.began = time.monotonic()
        self.ledger = Ledger(lambda: time.monotonic() - self.began, self.log)
        sites = [Site(f"node{number}", is_public=number == 0) for number in range(options.nodes)]
        self.nodes = [Node(site, options.program, home) for site in sites]
        self.faults = Faults(self.nodes, self.ledger, self._random("faults"))
        self.sensors = [self._device("sensor", number) for number in range(SENSORS)]
        self.displays = [self._device("display", number) for number in range(DISPLAYS)]
        self.devices = self.sensors + self.displays
        self.browsers = [
            Browser(f"browser{number}", f"{sites[number % len(sites)].address}:{HTTP_PORT}", self.ledger)
            for number in range(BROWSERS)
        ]
        # Cleared to keep every device in its current state.
        self.may_switch = asyncio.Event()
        self.status_checks = 0

    def log(self, text: str) -> None:
        print(f"{self.ledger.clock():7.2f} s  {text}", flush=True)
        logging.info("%.2f s  %s", self.ledger.clock(), text)

    def _random(self, purpose: str) -> Random:
        """Returns a separate generator, so that the timing of one task does not change another's choices."""
        return Random(f"{self.options.seed} {purpose}")

    def _device(self, kind: str, number: int) -> Device:
        name = f"{kind}{number}"
        gateways = {node.name: node.site.address for node in self.nodes}
        # Odd numbers use QoS 2, so this gives each MQTT version both qualities.
        return Device(name, gateways, self.ledger, self._random(name), uses_mqtt5=number % 4 < 2)

    async def run(self) -> None:
        """Runs the scenario, which leaves its findings in the ledger."""
        await self._start_nodes()
        for number, display in enumerate(self.displays):
            display.listen("home/#", 1 + number % 2)
        async with asyncio.TaskGroup() as group:
            clients = [group.create_task(device.run()) for device in self.devices]
            async with asyncio.timeout(DRAIN_TIMEOUT_SECS):
                for display in self.displays:
                    await display.subscribed.wait()
            await asyncio.sleep(SETTLE_SECS)
            self.log(f"{len(self.devices)} devices are connected")
            activity = [group.create_task(browser.run()) for browser in self.browsers]
            activity += [group.create_task(self._report(sensor, at)) for at, sensor in enumerate(self.sensors)]
            activity += [group.create_task(self._switch(device)) for device in self.devices]
            await asyncio.sleep(SETTLE_SECS)
            await self._inject_faults(time.monotonic() + self.options.minutes * 60)
            for task in activity:
                task.cancel()
            await self._finish()
            for task in clients:
                task.cancel()

    async def _start_nodes(self) -> None:
        public, *private = self.nodes
        await public.start()
        ticket = await public.create_mesh(len(private))
        for node in private:
            await node.start(ticket)
            await node.command("health", "--ready", "--wait", "60s")
        await asyncio.sleep(SETTLE_SECS)

    async def _report(self, sensor: Device, number: int) -> None:
        """Publishes readings with QoS 1. Every second sensor also publishes to a second topic with QoS 2."""
        random = self._random(f"reports of {sensor.name}")
        topic = f"home/room{number % ROOMS}/{sensor.name}"
        while True:
            await asyncio.sleep(random.uniform(0, 2 * REPORT_SECS))
            for _ in range(random.choice([1, 1, 1, BURST])):
                if sensor.is_connected:
                    sensor.publish(f"{topic}/temperature", 1)
                    if number % 2:
                        sensor.publish(f"{topic}/energy", EXACTLY_ONCE)

    async def _switch(self, device: Device) -> None:
        random = self._random(f"switch of {device.name}")
        while True:
            for mean_secs, switch in (ON_SECS, device.switch_off), (OFF_SECS, device.switch_on):
                await asyncio.sleep(random.uniform(0, 2 * mean_secs))
                await self.may_switch.wait()
                switch()

    async def _inject_faults(self, end: float) -> None:
        """Injects rounds with one fault of each kind. The first round is always completed."""
        random = self._random("rounds")
        while True:
            self.may_switch.set()
            for kind in random.sample(self.options.faults, len(self.options.faults)):
                if time.monotonic() > end and self.faults.injected[kind]:
                    return
                await self.faults.inject(kind)
                await asyncio.sleep(random.uniform(SETTLE_SECS / 2, 2 * SETTLE_SECS))
                await self._restart_crashed_nodes()
            # The next connection of a device would repair its status, so a check at the end alone sees too little.
            self.may_switch.clear()
            await self._check_statuses()

    async def _restart_crashed_nodes(self) -> None:
        for node in self.nodes:
            if not node.is_running:
                self.ledger.fail("crashed", f"{node.name} exited by itself: see {node.log}")
                await node.start()

    async def _finish(self) -> None:
        self.log("no more faults")
        await asyncio.sleep(LATE_WILL_SECS)
        await self._check_statuses()
        for device in self.devices:
            device.switch_on()
        await self._drain()
        await self._check_statuses()
        await self._restart_crashed_nodes()
        for node in self.nodes:
            if b"panicked at" in node.log.read_bytes():
                self.ledger.fail("panicked", f"a task of {node.name} panicked: see {node.log}")
        self.ledger.violations += self.ledger.missing()
        for sensor in self.sensors:
            for message in sensor.unacknowledged.values():
                self.ledger.fail("never acknowledged", str(message))

    async def _check_statuses(self) -> None:
        """Waits until every gateway retains the true status of every device."""
        deadline = time.monotonic() + STATUS_TIMEOUT_SECS
        wrong = await self._wrong_statuses()
        while wrong and time.monotonic() < deadline:
            await asyncio.sleep(2)
            wrong = await self._wrong_statuses()
        for text in wrong:
            self.ledger.fail("wrong status", text)
        self.status_checks += 1
        offline = sum(not device.is_switched_on for device in self.devices)
        self.log(f"checked the statuses, with {offline} devices switched off: {len(wrong)} wrong")

    async def _wrong_statuses(self) -> list[str]:
        wrong = []
        for node in self.nodes:
            retained = await read_statuses(node.site.address, len(self.devices))
            wrong += wrong_statuses(node.name, retained, {device.name: device.is_connected for device in self.devices})
        stuck = [device for device in self.devices if device.is_switched_on and not device.is_connected]
        return wrong + [f"{device.name} cannot connect" for device in stuck]

    async def _drain(self) -> None:
        """Waits until all messages have arrived or progress stops."""
        fewest, deadline = None, time.monotonic() + DRAIN_TIMEOUT_SECS
        while fewest != 0 and time.monotonic() < deadline:
            await asyncio.sleep(2)
            outstanding = len(self.ledger.missing()) + sum(len(sensor.unacknowledged) for sensor in self.sensors)
            if fewest is None or outstanding < fewest:
                fewest, deadline = outstanding, time.monotonic() + DRAIN_TIMEOUT_SECS

    async def close(self) -> None:
        for node in self.nodes:
            await node.kill()
            node.disk.save(self.home / node.name)
