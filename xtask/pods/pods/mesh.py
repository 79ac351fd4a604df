"""Invariants that the nodes must satisfy after every step of a scenario."""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from .pod import Machine, Pod
from .system import Fault, expect, until

VOTERS = 3


def lost_or_repeated(acknowledged: list[str], read: list[str]) -> str | None:
    """Returns a log's fault, if any. An entry whose append failed may be present, but no entry may appear
    twice.
    """
    if len(set(read)) < len(read):
        return f"duplicate entry: {read}"
    wanted = set(acknowledged)
    if [entry for entry in read if entry in wanted] != acknowledged:
        return f"acknowledged {acknowledged}, but read {read}"
    return None


class Mesh:
    """Records the group id and all writes, and checks the nodes against them."""

    def __init__(self, machine: Machine, pods: Callable[[], list[Pod]]) -> None:
        self._machine, self._pods = machine, pods
        self._group: str | None = None
        self._numbers = itertools.count()
        self._entries: list[str] = []
        self._visits = 0
        self._since = time.monotonic()

    def ids(self) -> dict[str, str]:
        """Returns the node ids by pod name."""
        return {pod.name: next(row["id"] for row in pod.query("members") if row["is_self"]) for pod in self._pods()}

    def expect_members(self) -> set[str]:
        """Checks that each pod is ready and sees exactly these pods as members. Returns their ids."""
        ids = set(self.ids().values())
        for pod in self._pods():
            pod.expect_available()
            members = {row["id"]: row["state"] for row in pod.query("members")}
            expect(members == dict.fromkeys(ids, "alive"), f"{pod.name} has the members {members}, not {ids}")
        return ids

    def expect_group(self) -> None:
        """Checks membership, and that every pod is in the original group, with a leader and all voters."""
        ids = self.expect_members()
        for pod in self._pods():
            [group] = pod.query("raft", "status")
            self._group = self._group or group["group"]
            voters = set(group["voters"])
            expect(
                group["group"] == self._group and not group["foreign"], f"{pod.name} is in a different group: {group}"
            )
            expect(group["leader"] and not group["silent"], f"{pod.name} lacks a leader or voters: {group}")
            expect(voters <= ids and len(voters) == (VOTERS if len(ids) >= VOTERS else 1), f"{pod.name}: {group}")

    def check(self, after: str) -> None:
        """Waits until the pods agree, writes through each one, and checks that each has all writes so far."""
        until(self.expect_group)
        took = time.monotonic() - self._since
        for pod in self._pods():
            self._append(pod)
            pod.run("state", "incr", "visits")
            self._visits += 1
        for pod in self._pods():
            fault = lost_or_repeated(self._entries, [entry["payload"] for entry in pod.query("log", "read", "orders")])
            expect(not fault, f"{pod.name}: {fault}")
        until(self._count_all_visits)
        founded = sum(log.read_text().count("founded the realm's group") for log in self._machine.folder.glob("*.log"))
        expect(founded == 1, f"{founded} groups were founded")
        expect(not self._machine.incidents, f"{self._machine.incidents}")
        print(f"  {took:5.1f} s  {after}: {len(self._pods())} members, {len(self._entries)} entries", flush=True)
        self._since = time.monotonic()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Appends continuously through the ready pods in turn, like a client of the service."""
        done, times = threading.Event(), [time.monotonic()]

        def append() -> None:
            for turn in itertools.count():
                if done.wait(0.2):
                    return
                ready = [pod for pod in self._pods() if pod.ready_since]
                # The pod may be terminated during the append.
                with suppress(Fault):
                    expect(ready, "no pod is ready")
                    self._append(ready[turn % len(ready)])
                    times.append(time.monotonic())

        client = threading.Thread(target=append, daemon=True)
        client.start()
        try:
            yield
        finally:
            done.set()
            client.join()
        gap = max(later - earlier for earlier, later in itertools.pairwise([*times, time.monotonic()]))
        print(f"           {len(times) - 1} appends meanwhile, at most {gap:.1f} s apart", flush=True)
        expect(gap < 10, "the log was unavailable for 10 s or more")

    def _append(self, pod: Pod) -> None:
        entry = f"order {next(self._numbers)}"
        pod.run("log", "append", "orders", entry)
        self._entries.append(entry)

    def _count_all_visits(self) -> None:
        for pod in self._pods():
            visits = pod.run("state", "get", "visits").strip()
            expect(visits == str(self._visits), f"{pod.name} counts {visits} visits, not {self._visits}")
