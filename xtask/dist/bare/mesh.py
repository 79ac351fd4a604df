"""The final check of every trial: two healthy nodes see each other and exchange a message."""

import json
from collections.abc import Callable

from .commands import eventually, expect

# Runs `macula_ctl` against one node with the given arguments and returns its output.
Ctl = Callable[[str], str]


def check(first: Ctl, second: Ctl) -> None:
    eventually(lambda: expect_healthy(first))
    eventually(lambda: expect_healthy(second))
    first("publish --retain home.kitchen 21.5")
    eventually(lambda: expect("21.5" in second("retained home.kitchen"), "the second node has the message"))


def expect_healthy(node: Ctl) -> None:
    members = json.loads(node("members -o json"))
    expect([member["state"] for member in members] == ["alive"] * 2, f"two members are alive: {members}")
    health = json.loads(node("health -o json"))
    expect(health["status"] == "healthy", f"the node is healthy: {health}")
