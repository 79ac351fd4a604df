"""A simulated web page (`browser.js`) that uses the JavaScript client and always connects to the same
gateway.

The gateway buffers missed messages for a minute, in memory only. When its node is killed, the page may
therefore miss messages or receive duplicates. Within one connection, messages arrive exactly once and in
order, and a publish that was acknowledged is never lost.
"""

import asyncio
import json
from pathlib import Path

from .ledger import EXACTLY_ONCE, Inbox, Ledger, Message

PROGRAM = Path(__file__).parent.parent / "browser.js"


class Browser:
    def __init__(self, name: str, gateway: str, ledger: Ledger) -> None:
        self.name = name
        self.gateway = gateway
        self.ledger = ledger
        # Not registered with the ledger, because the ledger's inboxes must receive every message.
        self.inbox = Inbox(ledger, name, EXACTLY_ONCE)
        self.openings = 0

    @property
    def reconnections(self) -> int:
        return max(self.openings - 1, 0)

    async def run(self) -> None:
        """Runs the page's process until cancelled."""
        words = [str(PROGRAM), self.name, f"ws://{self.gateway}"]
        process = await asyncio.create_subprocess_exec("node", *words, stdout=asyncio.subprocess.PIPE)
        assert process.stdout
        try:
            async for line in process.stdout:
                self._handle_line(json.loads(line))
            self.ledger.fail("crashed", f"{self.name} exited by itself")
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    def _handle_line(self, line: dict[str, str]) -> None:
        if "state" in line:
            self.openings += line["state"] == "open"
            if line["state"] == "connecting":
                self.inbox = Inbox(self.ledger, self.name, EXACTLY_ONCE)
            return
        topic = line["topic"].replace(".", "/")
        if "sent" in line:
            self.ledger.sent_at[Message.read(topic, line["sent"])] = self.ledger.clock()
        elif "acknowledged" in line:
            self.ledger.acknowledged.add(Message.read(topic, line["acknowledged"]))
        else:
            self.inbox.take(Message.read(topic, line["content"]))
