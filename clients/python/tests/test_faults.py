"""Tests against a scripted gateway: slow connections, silent gateways, invalid arguments and gaps."""

import asyncio
import json
import math
from contextlib import asynccontextmanager

import pytest
from websockets.asyncio.server import serve

import macula
from macula import _mesh, _watchdog

from .conftest import TIMEOUT, until

WELCOME = {"session": "first", "resumed": False}


class Gateway:
    """A fake gateway that responds only to the requests in `answers`."""

    def __init__(self, **answers):
        self.answers = answers
        self.requests = []

    @asynccontextmanager
    async def open(self):
        async with asyncio.timeout(TIMEOUT), serve(self._serve, "127.0.0.1", 0, compression=None) as server:
            yield f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, socket):
        self.socket = socket
        async for text in socket:
            request = json.loads(text)
            self.requests.append(request)
            if (ok := self.answers.get(request["do"])) is not None:
                await self.send({"id": request["id"], "ok": ok})

    async def send(self, message):
        await self.socket.send(json.dumps(message))

    async def deliver(self, number, request, payload="1"):
        head = f'"number":{number},"subscriptions":[{self.requests[request]["id"]}],"topic":"a"'
        await self.socket.send(f'{{"message":{{{head},"payload":{payload}}}}}')


def ticks_until_stalled(watchdog, bytes_per_tick):
    for ticks in range(1, 100):
        watchdog.tick()
        if watchdog.is_stalled:
            return ticks
        if bytes_per_tick:
            watchdog.received(bytes_per_tick)
    return None


@pytest.mark.parametrize(
    ("uploaded", "bytes_per_tick", "expected"),
    [(0, 5000, None), (1_000_000, 2, None), (0, 2, 7), (1_000_000, 0, 7)],
    ids=["download", "upload", "only pings", "dead"],
)
def test_a_ping_may_wait_behind_a_transfer_that_makes_progress(uploaded, bytes_per_tick, expected):
    watchdog = _watchdog.Watchdog()
    watchdog.sent_bytes = watchdog.ping_at = uploaded
    assert ticks_until_stalled(watchdog, bytes_per_tick) == expected


async def test_partial_message_counts_as_progress():
    gateway = Gateway(hello=WELCOME)
    async with gateway.open() as address, macula.connect(address) as mesh:
        watchdog = mesh._socket.watchdog
        for _ in range(_watchdog.PING_TICKS):
            watchdog.tick()
        gateway.socket.transport.write(b"\x81\x7e\x40\x00" + b" " * 8192)
        await until("progress", lambda: not watchdog.is_quiet)
        gateway.socket.transport.write(b"{}".ljust(8192))


@pytest.mark.parametrize("address", ["ws://anna:secret@127.0.0.1:80811", "ws://", "ftp://127.0.0.1", "ws://[", ""])
async def test_a_bad_address_raises(address):
    with pytest.raises(macula.MaculaError) as caught:
        await asyncio.wait_for(macula.connect(address), TIMEOUT)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("proxy", ["socks5://127.0.0.1:1", "http://127.0.0.1:80811", "gopher://anna:secret@127.0.0.1"])
async def test_unusable_proxy_raises(monkeypatch, proxy):
    for name in ["no_proxy", "NO_PROXY"]:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("https_proxy", proxy)
    with pytest.raises(macula.MaculaError) as caught:
        await asyncio.wait_for(macula.connect("ws://127.0.0.1:1"), TIMEOUT)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(("answers", "cause"), [({}, "not responding"), ({"hello": []}, "does not speak")])
async def test_failed_handshake_raises(monkeypatch, answers, cause):
    if not answers:
        monkeypatch.setattr(_mesh, "SIGN_IN_TIMEOUT", 0.05)
    async with Gateway(**answers).open() as address:
        with pytest.raises(macula.MaculaError, match=cause):
            await macula.connect(address)


@pytest.mark.parametrize(("answers", "code"), [({}, "unreachable"), ({"ping": {}}, "timeout")])
async def test_a_request_that_is_never_answered_raises(monkeypatch, answers, code):
    monkeypatch.setattr(_watchdog, "TICK", 0.05)
    if answers:
        monkeypatch.setattr(_mesh, "ANSWER_TIMEOUT", 0.1)
        monkeypatch.setattr(_watchdog, "STALLED_TICKS", 1000)
    async with Gateway(hello=WELCOME, **answers).open() as address, macula.connect(address) as mesh:
        with pytest.raises(macula.MaculaError) as caught:
            await mesh.publish("a", 1)
        assert (caught.value.code, caught.value.may_have_run) == (code, True)


@pytest.mark.parametrize("answers", [{}, {"lock": {"token": "1.1"}, "call_stream": {}}, None])
async def test_timeouts_hold_if_the_gateway_is_silent_or_away(monkeypatch, answers):
    monkeypatch.setattr(_mesh, "DEADLINE_GRACE", 0.05)
    monkeypatch.setattr("macula._lease.GROUP_GRACE", 0)
    gateway = Gateway(hello=WELCOME, **answers or {})
    async with gateway.open() as address, macula.connect(address) as mesh:
        if answers is None:
            gateway.answers.clear()
            await gateway.socket.close()
        for request in [
            mesh.call("a", timeout=0.1),
            anext(mesh.call_stream("a", timeout=0.1)),
            mesh.lock("a", timeout=0.1).__aenter__(),
            mesh.election("a").campaign(timeout=0).__aenter__(),
        ]:
            with pytest.raises(macula.MaculaError) as caught:
                await asyncio.wait_for(request, 4)
            assert caught.value.code == ("unreachable" if answers is None else "timeout")


async def test_oversized_message_is_rejected_with_the_limit():
    async with Gateway(hello=WELCOME).open() as address, macula.connect(address) as mesh:
        with pytest.raises(macula.MaculaError, match="the limit is 8 MiB"):
            await mesh.publish("a", "x" * 9_000_000)


async def test_bad_arguments_and_calls_after_close_raise():
    async with Gateway(hello=WELCOME).open() as address:
        async with macula.connect(address) as mesh:
            for content in [{"celsius": math.nan}, math.inf, "x" * 9_000_000]:
                with pytest.raises(macula.MaculaError) as caught:
                    await mesh.publish("a", content)
                assert caught.value.code == "invalid"
            for request in [mesh.call("a", timeout=math.nan), mesh.serve("a", print, concurrency=math.nan)]:
                with pytest.raises(ValueError, match="must be"):
                    await request
        for request in [mesh.publish("a"), mesh.call("a"), mesh.subscribe("a"), mesh.serve("a", print)]:
            with pytest.raises(macula.MaculaError, match="closed"):
                await request
        await mesh.close()
        await mesh.closed()


async def test_cancel_and_close_return_while_the_gateway_reads_nothing(monkeypatch):
    monkeypatch.setattr(_mesh, "CLOSE_TIMEOUT", 0.05)
    gateway = Gateway(hello=WELCOME)
    async with gateway.open() as address:
        mesh = await macula.connect(address)
        gateway.socket.transport.pause_reading()
        calls = [asyncio.create_task(mesh.call("a", "x" * 1_000_000)) for _ in range(20)]
        await until("a full buffer", lambda: mesh._socket.transport.get_write_buffer_size() > 1_000_000)
        calls[0].cancel()
        await asyncio.wait([calls[0]])
        await mesh.close()
        outcomes = await asyncio.gather(*calls[1:], return_exceptions=True)
        assert all(isinstance(outcome, macula.MaculaError) for outcome in outcomes)
        gateway.socket.transport.abort()


async def test_ended_subscription_does_not_block_others():
    gateway = Gateway(hello=WELCOME, subscribe={}, unsubscribe={})
    async with gateway.open() as address, macula.connect(address) as mesh:
        ended, other = await mesh.subscribe("a"), await mesh.subscribe("b")
        await gateway.deliver(1, request=1)
        await gateway.deliver(2, request=1)
        await gateway.deliver(3, request=2, payload="9" * 5000)
        assert (await anext(other)).content == math.inf
        await anext(ended)
        await ended.end()
        await until("the confirmation", lambda: {"do": "taken", "number": 2} in gateway.requests)


async def test_each_gap_is_reported_once_even_if_the_callback_raises():
    gaps = []

    def on_gap(gap):
        gaps.append(gap.lost)
        raise RuntimeError("application bug")

    gateway = Gateway(hello=WELCOME, subscribe={})
    async with gateway.open() as address, macula.connect(address, on_gap=on_gap) as mesh:
        await mesh.subscribe("a")
        await gateway.send({"lost": 3, "total": 3})

        # The report of two more dropped messages is lost with the connection.
        gateway.answers["hello"] = {"session": "first", "resumed": True, "lost_total": 5}
        await gateway.socket.close()
        await until("the second gap", lambda: len(gaps) == 2)
        await gateway.send({"lost": 2, "total": 5})

        # The session expires, and the connection breaks again before the client has resubscribed.
        gateway.answers = {"hello": {"session": "second", "resumed": False}}
        await gateway.socket.close()
        await until("the request", lambda: [request["do"] for request in gateway.requests].count("subscribe") == 2)
        gateway.answers = {"hello": {"session": "second", "resumed": True}, "subscribe": {}}
        await gateway.socket.close()
        await until("the third gap", lambda: len(gaps) == 3)
        assert gaps == [3, 2, None]
        assert [request["do"] for request in gateway.requests].count("subscribe") == 3


async def test_a_subscription_that_the_gateway_ends_raises():
    gateway = Gateway(hello=WELCOME, subscribe={})
    async with gateway.open() as address, macula.connect(address) as mesh:
        messages = await mesh.subscribe("a")
        error = {"code": "forbidden", "message": "the policy forbids it"}
        await gateway.send({"unsubscribed": {"subscription": gateway.requests[1]["id"], "error": error}})
        with pytest.raises(macula.MaculaError, match="the policy forbids it"):
            await anext(messages)
