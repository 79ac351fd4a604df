"""A client of a Macula mesh: publish, subscribe, call and answer over one WebSocket.

    async with macula.connect("ws://127.0.0.1:8081", user="anna", password="secret") as mesh:
        await mesh.publish("home.light", "on")
        async for message in await mesh.subscribe("home.#"):
            print(message.topic, message.content)

A lost connection is opened again, and goes on where it was: each subscription gets what was published meanwhile, once,
or else `on_gap` is called.
"""

from ._content import Content
from ._errors import MaculaError
from ._mesh import Call, Gap, Handler, Mesh, Published, connect
from ._subscription import Message, Subscription

__all__ = [
    "Call",
    "Content",
    "Gap",
    "Handler",
    "MaculaError",
    "Mesh",
    "Message",
    "Published",
    "Subscription",
    "connect",
]
