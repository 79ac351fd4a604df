"""Macula client for asyncio: messages, calls, shared state, locks, elections and logs over one WebSocket.

    async with macula.connect("ws://127.0.0.1:8081", user="anna", password="secret") as mesh:
        await mesh.publish("home.light", "on")
        async for message in await mesh.subscribe("home.#"):
            print(message.topic, message.content)

The client reconnects automatically and resumes its session. Each subscription then receives the messages that
it missed exactly once. If that is not possible, `on_gap` is called.
"""

from ._content import Content
from ._errors import MaculaError
from ._lease import Election, FencingToken, Leader, Lease, LeaseLost
from ._log import Log, LogEntry
from ._mesh import Call, Gap, Handler, Mesh, Published, connect
from ._state import SharedState
from ._subscription import Message, Subscription

__all__ = [
    "Call",
    "Content",
    "Election",
    "FencingToken",
    "Gap",
    "Handler",
    "Leader",
    "Lease",
    "LeaseLost",
    "Log",
    "LogEntry",
    "MaculaError",
    "Mesh",
    "Message",
    "Published",
    "SharedState",
    "Subscription",
    "connect",
]
