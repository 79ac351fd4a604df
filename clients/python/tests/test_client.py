"""Tests of the client against a real node."""

import asyncio
import sys
from pathlib import Path

import pytest

import macula

from .conftest import TcpProxy, until


async def test_messages_go_both_ways(node):
    async with macula.connect(f"ws://{node.gateway}") as mesh:
        messages = await mesh.subscribe("home.#")
        await node.run("publish", "home.door", '{"open": true}', "--header", "by=anna")
        message = await anext(messages)
        assert message == macula.Message("home.door", {"open": True}, {"by": "anna"})
        for content in ["on", 21.5, [None, "ü"], bytes(range(256)), True]:
            await mesh.publish("home.light", content, acknowledged=False)
            assert (await anext(messages)).content == content
        await mesh.publish("home.heating", "off", retained=True)
        assert "off" in await node.run("retained", "home.#")


async def test_a_publisher_waits_until_a_group_member_has_handled_its_message(node):
    async with macula.connect(f"ws://{node.gateway}") as mesh:
        messages = await mesh.subscribe("jobs", group="workers")
        publishing = asyncio.create_task(mesh.publish("jobs", "one", acknowledged=True))
        await anext(messages)
        assert not publishing.done()
        following = asyncio.create_task(anext(messages))
        assert (await publishing).missed == 0
        following.cancel()


async def test_a_durable_subscription_delivers_each_message_once_across_absences(node):
    address = f"ws://{node.gateway}"
    proxy = TcpProxy(node.gateway)
    async with asyncio.timeout(20), macula.connect(address) as publisher:
        async with macula.connect(await proxy.open()) as mesh:
            messages = await mesh.subscribe("meter.#", durable="archive")
            await publisher.publish("meter.kitchen", "a", acknowledged=True)
            assert (await anext(messages)).content == "a"
            proxy.cut()
            for content in "bc":
                await publisher.publish("meter.kitchen", content, acknowledged=True)
            proxy.restore()
            assert await anext(messages) == macula.Message("meter.kitchen", "b", sequence=2)

        with pytest.raises(OSError, match="disk full"):
            async with macula.connect(address) as mesh:
                assert (await anext(await mesh.subscribe("meter.#", durable="archive"))).content == "c"
                raise OSError("disk full")

        async with macula.connect(address) as mesh:
            messages = await mesh.subscribe("meter.#", durable="archive")
            assert (await anext(messages)).sequence == 3
            await publisher.subscribe("meter.#", durable="archive")
            with pytest.raises(macula.MaculaError, match="taken over"):
                await anext(messages)
        assert [await publisher.delete_durable("archive") for _ in range(2)] == [True, False]
    proxy.server.close()


async def test_each_subscription_has_its_own_retained_values(node):
    async with macula.connect(f"ws://{node.gateway}") as mesh:
        await mesh.publish("rooms.attic", "cold", retained=True)
        first = await mesh.subscribe("rooms.*", retained=True)
        assert (await anext(first)).is_retained
        second = await mesh.subscribe("rooms.*", retained=True)
        assert (await anext(second)).content == "cold"
        await first.end()
        with pytest.raises(StopAsyncIteration):
            await anext(first)
        await mesh.publish("rooms.attic", "warm")
        assert (await anext(second)).content == "warm"


async def test_two_spellings_of_a_pattern_share_one_subscription(node):
    async with macula.connect(f"ws://{node.gateway}") as mesh:
        first = await mesh.subscribe("Küche.*")
        second = await mesh.subscribe("Küche/+")
        await second.end()
        await mesh.publish("Küche/Licht 1", "on")
        assert (await anext(first)).topic == "Küche.Licht 1"


async def test_calls_go_both_ways(node):
    async with macula.connect(f"ws://{node.gateway}") as mesh, macula.connect(f"ws://{node.gateway}") as other:
        stopped = asyncio.Event()

        async def wait(_):
            try:
                await asyncio.Event().wait()
            finally:
                stopped.set()

        await mesh.serve("math.sum", lambda call: sum(call.content))
        await mesh.serve("math.wait", wait)
        assert await other.call("math.sum", [1, 2]) == 3
        assert await node.run("call", "math.sum", "[20, 22]") == "42"
        with pytest.raises(macula.MaculaError, match="unsupported operand"):
            await other.call("math.sum", ["a"])
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await other.call("math.wait")
        await asyncio.wait_for(stopped.wait(), 5)


async def test_handler_concurrency_is_limited(node):
    busy, most = 0, 0

    async def work(call):
        nonlocal busy, most
        busy += 1
        most = max(most, busy)
        await asyncio.sleep(0.02)
        busy -= 1
        return call.content

    async with macula.connect(f"ws://{node.gateway}") as mesh, macula.connect(f"ws://{node.gateway}") as other:
        await mesh.serve("work.slow", work, concurrency=2)
        assert await asyncio.gather(*(other.call("work.slow", n) for n in range(6))) == list(range(6))
        assert most == 2


async def test_unserializable_result_is_a_handler_error(node):
    async with macula.connect(f"ws://{node.gateway}") as mesh:
        await mesh.serve("work.odd", lambda _: {1, 2})
        with pytest.raises(macula.MaculaError, match="not JSON serializable"):
            await mesh.call("work.odd")


async def test_session_resumes_after_lost_connection(node):
    proxy = TcpProxy(node.gateway)
    numbers = []

    async def collect(messages):
        async for message in messages:
            numbers.append(message.content)

    async with macula.connect(await proxy.open()) as mesh, macula.connect(f"ws://{node.gateway}") as other:
        collecting = asyncio.create_task(collect(await mesh.subscribe("count")))
        await mesh.serve("count.last", lambda _: numbers[-1])
        for number in range(60):
            await other.publish("count", number)
            if number == 20:
                proxy.cut()
            elif number == 40:
                proxy.restore()
        await until("all numbers", lambda: len(numbers) >= 60)
        assert numbers == list(range(60))
        # Publishing waits for the reconnection, which registers the procedure again first.
        await mesh.publish("count", 60)
        assert await other.call("count.last") in (59, 60)
        collecting.cancel()


async def test_requests_wait_for_reconnection(node):
    proxy = TcpProxy(node.gateway)
    async with macula.connect(await proxy.open()) as mesh, macula.connect(f"http://{node.gateway}") as other:
        messages = await mesh.subscribe("break")
        proxy.cut()
        serving = asyncio.create_task(mesh.serve("break.sum", lambda call: sum(call.content)))
        subscribing = asyncio.create_task(mesh.subscribe("break.late"))
        await until("the loss", lambda: not mesh._opened.is_set())
        sending = asyncio.gather(*(mesh.publish("break", number) for number in range(20)))
        await asyncio.sleep(0)
        proxy.restore()
        await sending
        await serving
        late = await subscribing
        assert [(await anext(messages)).content for _ in range(20)] == list(range(20))
        await other.publish("break.late", "on")
        assert (await anext(late)).content == "on"
        assert await other.call("break.sum", [1, 2]) == 3


async def test_reconnects_after_gateway_restart(node):
    gaps = []
    async with macula.connect(f"ws://{node.gateway}", on_gap=gaps.append) as mesh:
        messages = await mesh.subscribe("home.#", retained=True)
        await mesh.publish("home.light", "on", retained=True)
        assert (await anext(messages)).content == "on"
        await node.kill()
        await node.start()
        # The new session starts with the retained value.
        assert (await anext(messages)).content == "on"
        assert await until("the gap", lambda: gaps) == [macula.Gap(None)]


async def test_unreachable_gateway_fails_immediately():
    with pytest.raises(macula.MaculaError) as caught:
        await macula.connect("ws://127.0.0.1:1")
    assert caught.value.code == "unreachable"


async def test_a_wrong_password_is_refused(node):
    await node.run("user", "add", "anna", typed="secret\n")
    with pytest.raises(macula.MaculaError) as caught:
        await macula.connect(f"ws://{node.gateway}", user="anna", password="wrong")
    assert caught.value.code == "forbidden"


async def test_removing_the_user_ends_its_subscriptions(node):
    await node.run("user", "add", "ben", typed="secret\n")
    async with macula.connect(f"ws://{node.gateway}", user="ben", password="secret") as mesh:
        messages = await mesh.subscribe("home.#")
        await node.run("user", "remove", "ben")
        with pytest.raises(macula.MaculaError, match="the user was removed") as caught:
            async with asyncio.timeout(20):
                await anext(messages)
        assert caught.value.code == "forbidden"


async def test_the_example_answers_calls(node):
    program = Path(__file__).parent.parent / "examples/sums.py"
    address = f"ws://{node.gateway}"
    example = await asyncio.create_subprocess_exec(
        sys.executable, program, address, stdout=asyncio.subprocess.PIPE, cwd=program.parent
    )
    try:
        assert b"answering" in await example.stdout.readline()
        assert await node.run("call", "math.sum", "[1, 2, 3]") == "6.0"
        failure = await node.run("call", "math.sum", '"text"', check=False)
        assert failure == ""
    finally:
        example.kill()
        await example.wait()
