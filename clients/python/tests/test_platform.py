"""Shared state, leases, logs and streams against real nodes, and the examples that use them."""

import ast
import asyncio
import json
import re
import signal
import sqlite3
import subprocess
import sys
import textwrap
import time
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

import macula

from .conftest import TIMEOUT, TcpProxy, until

ROOT = Path(__file__).parent.parent


def connect(node, **options):
    return macula.connect(f"ws://{node.gateway}", **options)


async def soon(awaitable):
    return await asyncio.wait_for(awaitable, TIMEOUT)


async def code(awaitable):
    with pytest.raises(macula.MaculaError) as raised:
        await soon(awaitable)
    return raised.value.code


async def token_of(holding):
    async with holding as lease:
        return lease.token


@asynccontextmanager
async def example(name, node, *arguments):
    script = ROOT / "examples" / name
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        script,
        f"ws://{node.gateway}",
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        env={"PYTHONPATH": str(ROOT)},
    )
    try:
        yield process
    finally:
        process.kill()
        await process.wait()


async def test_values_keep_their_types(node):
    async with connect(node) as mesh:
        for value in ["green", "21", 21, 1.5, "NaN", '"quoted"', "", True, {"a": [1, "ü"]}, b"\xff"]:
            await mesh.state("value").set(value)
            found = await mesh.state("value").get()
            assert (found, type(found)) == (value, type(value))
        await mesh.state("room", "lamps").add("desk")
        await mesh.state("room", "lamps").add("door")
        await mesh.state("room", "lamps").remove("desk")
        assert await mesh.state("room", "visits").increment(-2) == -2
        assert await mesh.state("room").get() == {"lamps": ["door"], "visits": -2}
        assert await code(mesh.state("room").increment()) == "conflict"
        assert [await mesh.state("room").delete() for _ in range(2)] == [True, False]


async def test_watches_and_tails_continue_after_a_reconnection(node):
    proxy = TcpProxy(node.gateway)
    async with macula.connect(await proxy.open()) as mesh:
        values, entries = mesh.state("mode").watch(), mesh.log("orders").tail()
        await mesh.log("orders").append({"chairs": 4})
        assert await soon(anext(values)) is None
        assert (await soon(anext(entries))).content == {"chairs": 4}
        proxy.cut()
        await node.run("state", "set", "mode", "away")
        await node.run("log", "append", "orders", "a table")
        proxy.restore()
        assert await soon(anext(values)) == "away"
        assert (await soon(anext(entries))).content == "a table"
    assert [value async for value in values] == []


async def test_a_lock_excludes_and_fences(node):
    async with connect(node) as mesh:
        async with mesh.lock("stock") as first:
            assert await code(token_of(mesh.lock("stock", timeout=0))) == "conflict"
            assert await code(token_of(mesh.lock("stock", shared=True, timeout=0.1))) == "timeout"
            waiting = asyncio.create_task(token_of(mesh.lock("stock")))
        second = await soon(waiting)
        assert second > first.token and not first.is_held
        await mesh.log("orders").append("new", token=second)
        assert await code(mesh.log("orders").append("old", token=first.token)) == "conflict"
        async with mesh.lock("stock", shared=True), mesh.lock("stock", shared=True, timeout=0) as other:
            assert other.is_held


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
async def test_a_holder_stops_before_the_next_starts_if_its_gateway_fails(node, site, fault):
    events = []

    async def succeed(mesh):
        async with mesh.lock("stock"):
            events.append("started")

    async with connect(node) as server, connect(site) as mesh:
        with pytest.raises(macula.LeaseLost):
            async with mesh.lock("stock", ttl=3):
                successor = asyncio.create_task(succeed(server))
                site.process.send_signal(fault)
                try:
                    await asyncio.sleep(TIMEOUT)
                finally:
                    events.append("stopped")
        await soon(successor)
    assert events == ["stopped", "started"]


async def test_a_blocked_holder_notices_its_loss_without_the_event_loop(node):
    async with connect(node) as mesh:
        with pytest.raises(macula.LeaseLost):
            async with mesh.lock("stock", ttl=1) as lease:
                time.sleep(1)  # noqa: ASYNC251
                assert not lease.is_held


async def test_processes_at_two_sites_elect_a_leader_and_replace_a_paused_one(node, site):
    async with connect(node) as mesh, example("leader.py", site, "van") as van:
        assert await soon(van.stdout.readline()) == b"leading\n"
        leaders, reports = mesh.election("reporter").observe(), mesh.log("reports").tail()
        first = await soon(anext(leaders))
        async with example("leader.py", node, "shop"):
            # The lease outlasts its time to live.
            assert [(await soon(anext(reports))).content for _ in range(5)] == ["van"] * 5
            van.send_signal(signal.SIGSTOP)
            second = await soon(anext(leaders))
            assert (first.value, second.value) == ("van", "shop") and second.token > first.token
            while (await soon(anext(reports))).content != "shop":
                pass
            van.send_signal(signal.SIGCONT)
            assert (await soon(van.stdout.readline())).startswith(b"stopped")
            assert (await soon(anext(reports))).content == "shop"


async def test_the_policy_applies_and_ends_leases_and_streams(node):
    policy = node.home / "policy.toml"
    policy.write_text('[everybody]\nlock = ["open.#"]\n')
    async with connect(node) as mesh:
        assert await code(token_of(mesh.election("-_24plugins.a").campaign())) == "forbidden"
        values = mesh.state("mode").watch()
        await anext(values)
        with pytest.raises(macula.LeaseLost):
            async with mesh.lock("stock", ttl=3):
                await node.run("config", "set", "security.policy_file", str(policy))
                await asyncio.sleep(TIMEOUT)
        state, log = mesh.state("mode"), mesh.log("orders")
        streams = [values, state.watch(), log.read(), log.tail(), mesh.election("a").observe(), mesh.call_stream("a")]
        requests = [state.get(), state.set(1), state.delete(), log.append(1), token_of(mesh.lock("stock"))]
        for request in [*map(anext, streams), *requests]:
            with pytest.raises(macula.MaculaError, match="the user `anonymous`"):
                await soon(request)


async def test_a_streamed_call_reaches_the_chosen_node_with_its_user(node, site):
    async def count(call):
        for number in range(call.content):
            await call.progress(number)
        return call.user

    await node.run("user", "add", "anna", typed="a long secret\n")
    site_id = json.loads(await site.run("status", "-o", "json"))["id"]
    async with connect(node, user="anna", password="a long secret") as mesh, connect(site) as provider:
        await mesh.serve("count", lambda _: "the wrong node")
        await provider.serve("count", count)
        assert [part async for part in mesh.call_stream("count", 3, node=site_id)] == [0, 1, 2, "anna"]
        assert await mesh.call("count", 3, node=site_id) == "anna"
        assert await code(mesh.call("count", node="nowhere")) == "not_found"


@pytest.mark.parametrize("durable", [None, "large"])
async def test_a_filter_selects_messages(node, durable):
    async with connect(node) as mesh:
        assert await code(mesh.subscribe("orders", filter="json.amount >", durable=durable)) == "invalid"
        large = await mesh.subscribe("orders", filter="json.amount > 10", durable=durable)
        for amount in (5, 50):
            await mesh.publish("orders", {"amount": amount})
        assert (await soon(anext(large))).content == {"amount": 50}
        await large.end()


async def test_the_archive_has_each_reading_once_with_its_time(node, site):
    path = node.home / "readings.db"
    published = []

    async def publish():
        async with connect(site) as mesh:
            before = datetime.now(UTC).timestamp()
            await mesh.publish("meter.hall", str(len(published)), acknowledged=True)
            published.append((before, datetime.now(UTC).timestamp()))

    def rows():
        return sqlite3.connect(path).execute("SELECT value, time, is_uncertain FROM readings ORDER BY rowid").fetchall()

    await node.kill()
    node.environment["MACULA_DURABLE_CLOCK"] = "trusted"
    await node.start()
    async with example("archive.py", node, path, "meter.#"):
        async with asyncio.timeout(TIMEOUT):
            while "sqlite" not in await site.run("durable", "list", "--all"):
                await asyncio.sleep(0.05)
        await publish()
        await until("the first reading", rows)
        await node.kill()
    for _ in range(2):
        await site.kill()
        await site.start("--join", node.listen)
        await publish()
    await node.start()
    async with example("archive.py", node, path, "meter.#"):
        await until("all readings", lambda: rows()[-1][0] == 2)
    # The site's second run never met a trusted clock.
    assert [(value, is_uncertain) for value, _, is_uncertain in rows()] == [(0, 0), (1, 1), (2, 0)]
    for (_, stored, _), (before, after) in zip(rows(), published, strict=True):
        assert before - 0.1 <= datetime.fromisoformat(stored).timestamp() <= after + 0.1


async def test_the_readme_examples_run(node, capsys):
    await node.run("log", "capture", "readings", "meter.#")
    async with connect(node) as mesh:
        await mesh.publish("meter.hall", "21.5")
        await soon(anext(mesh.log("readings").tail()))
        names = {"mesh": mesh, "macula": macula}
        page = (ROOT / "README.md").read_text().partition("## Shared state")[2]
        for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
            await soon(eval(compile(block, "README.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names))
            expected = re.findall(r"print\(.*  # (.*)", block)
            assert capsys.readouterr().out.splitlines() == ", then ".join(expected).split(", then ")


def test_the_readme_examples_pass_the_type_checker(tmp_path):
    program, *fragments = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    program += "def save(*values: object) -> None: ...\n"
    for number, fragment in enumerate(fragments):
        program += f"async def example_{number}(mesh: macula.Mesh) -> None:\n{textwrap.indent(fragment, '    ')}"
    (tmp_path / "readme.py").write_text(program)
    subprocess.run([sys.executable, "-m", "mypy", "--strict", tmp_path / "readme.py"], cwd=ROOT, check=True)


async def test_the_gateway_keeps_timeouts_without_its_group(node, site, monkeypatch):
    monkeypatch.setattr(macula._mesh, "DEADLINE_GRACE", TIMEOUT)
    async with connect(site) as mesh, connect(node) as provider:
        await provider.serve("echo", lambda call: call.content)
        await token_of(mesh.lock("pump"))
        await node.kill()
        leases = [mesh.lock("pump", timeout=0), mesh.election("pump").campaign(timeout=1)]
        requests = [*map(token_of, leases), mesh.call("echo", timeout=1), anext(mesh.call_stream("echo", timeout=1))]
        async with asyncio.timeout(6):
            await asyncio.gather(*map(code, requests))


async def test_a_lock_whose_first_renewal_times_out_is_released(node, monkeypatch):
    renew = macula.Lease._renew

    async def late(lease):
        await renew(lease)
        raise macula.MaculaError("timeout", "the response came too late")

    async with connect(node) as mesh:
        monkeypatch.setattr(macula.Lease, "_renew", late)
        assert await code(token_of(mesh.lock("pump", ttl=60, timeout=5))) == "timeout"
        monkeypatch.setattr(macula.Lease, "_renew", renew)
        await token_of(mesh.lock("pump", timeout=5))


async def test_a_lock_that_is_cancelled_during_its_first_renewal_is_released(node, monkeypatch):
    renew = macula.Lease._renew

    async def interrupted(lease):
        await renew(lease)
        raise asyncio.CancelledError

    async with connect(node) as mesh:
        monkeypatch.setattr(macula.Lease, "_renew", interrupted)
        with pytest.raises(asyncio.CancelledError):
            await mesh.lock("pump", ttl=60).__aenter__()
        monkeypatch.undo()
        async with mesh.lock("pump", timeout=0) as lease:
            assert lease.is_held
