"""A simulated web page (`browser.js`) that uses the JavaScript client and always connects to the same
gateway.

The gateway buffers missed messages for a minute, in memory only. When its node is killed, the page may
therefore miss messages or receive duplicates. Within one connection, messages arrive exactly once and in
order, and a publish that was acknowledged is never lost.
"""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

from .ledger import EXACTLY_ONCE, Inbox, Ledger, Message

PROGRAM = Path(__file__).parent.parent / "browser.js"


class Browser:
    def __init__(self, name: str, gateway: int, ledger: Ledger, log: Callable[[str], None]) -> None:
        self.name, self.gateway, self.ledger, self.log = name, gateway, ledger, log
        # Not registered with the ledger, because the ledger's inboxes must receive every message.
        self.inbox = Inbox(name, EXACTLY_ONCE)
        self.openings = 0
        self.faults: list[str] = []

    @property
    def reconnections(self) -> int:
        return max(self.openings - 1, 0)

    async def run(self) -> None:
        """Runs the page's process until cancelled."""
        words = [str(PROGRAM), self.name, f"ws://127.0.0.1:{self.gateway}"]
        process = await asyncio.create_subprocess_exec("node", *words, stdout=asyncio.subprocess.PIPE)
        assert process.stdout
        try:
            async for line in process.stdout:
                self._handle_line(json.loads(line))
            self._fail(f"{self.name} exited unexpectedly")
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    def _handle_line(self, line: dict[str, str]) -> None:
        if "state" in line:
            self.openings += line["state"] == "open"
            if line["state"] == "connecting":
                self.inbox = Inbox(self.name, EXACTLY_ONCE)
            return
        topic = line["topic"].replace(".", "/")
        if "acknowledged" in line:
            self.ledger.acknowledged.add(Message.read(topic, line["acknowledged"]))
        elif fault := self.inbox.take(Message.read(topic, line["content"])):
            self._fail(fault)

    def _fail(self, fault: str) -> None:
        self.faults.append(fault)
        self.log(fault)
