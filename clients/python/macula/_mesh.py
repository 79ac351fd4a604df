"""The connection: requests, what is resumed, and calls that are answered here."""

import asyncio
import inspect
import logging
import math
import random
import re
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, cast

from websockets.asyncio.client import connect as open_socket
from websockets.exceptions import ConnectionClosed
from websockets.protocol import State

from . import _watchdog
from ._content import MESSAGE_BYTES_MAX, Content, decode, encode, parse, serialize
from ._errors import MaculaError, Unsent, unreachable
from ._subscription import Handled, Message, Subscription
from ._watchdog import WatchedConnection

log = logging.getLogger("macula")

PAUSE_MIN = 0.5
"""Seconds before the first try to reconnect; they double with each further one."""
PAUSE_MAX = 30.0

PATIENCE = 10.0
"""How many seconds requests wait for a lost connection to return."""

TRIES_MAX = 5
"""How often the same is asked for if the connection breaks each time."""

TAKEN_EVERY = 0.1
"""Seconds between two reports to the gateway of what was handled."""

SIGN_IN_TIMEOUT = 15.0
"""Seconds that the gateway may take to answer `hello`."""

ANSWER_TIMEOUT = 30.0
"""Seconds that the gateway may take to answer a request that it has received."""

CALL_GRACE = 5.0
"""Seconds that it may take beyond the timeout of a call."""

CLOSE_TIMEOUT = 2.0
"""Seconds that `close` waits for the gateway."""

REPLACED = 4001
REFUSED = 1008
"""The close code that says: another connection took over the session."""


@dataclass(frozen=True)
class Call:
    """A call that is to be answered."""

    content: Content
    caller: str
    """The id of the node that calls, or of the client's gateway."""
    timeout: float
    """How many seconds the caller waits."""


@dataclass(frozen=True)
class Published:
    """Who got a message."""

    reached: int
    """How many nodes and subscriptions."""
    missed: int
    """How many others should have."""


@dataclass(frozen=True)
class Gap:
    """Subscriptions may have missed messages."""

    lost: int | None
    """How many were dropped; `None` if the gateway no longer had the session, so that nobody knows."""


Handler = Callable[[Call], Content | Awaitable[Content]]


@dataclass
class _Interest:
    """What is subscribed to at the gateway, for one or more subscriptions here."""

    ids: set[int] = field(default_factory=set)
    """The requests that subscribed in this session. Messages that are on their way may still name an earlier one."""
    is_active: bool = False
    subscriptions: dict[Subscription, int] = field(default_factory=dict)
    """Each with the request that brings its retained values."""


@dataclass
class _Request:
    """A request that waits for its answer."""

    answer: asyncio.Future[Any]
    seconds_left: float
    sent_bytes: int


class _Served:
    """A procedure that is answered here."""

    def __init__(self, handler: Handler, concurrency: int | None) -> None:
        self._handler = handler
        self._turns = asyncio.Semaphore(concurrency) if concurrency else nullcontext()

    async def answer(self, call: Call) -> Content:
        async with self._turns:
            result = self._handler(call)
            return await result if inspect.isawaitable(result) else result


class connect:
    """Connects to a gateway: the address of `gateway.http`, as in `ws://127.0.0.1:8081`.

    Use it as `async with connect(…) as mesh`, or `mesh = await connect(…)` and `await mesh.close()`.
    `on_gap` is called when subscriptions may have missed messages; by default, a warning is logged.
    """

    def __init__(
        self,
        address: str,
        *,
        user: str | None = None,
        password: str | None = None,
        on_gap: Callable[[Gap], object] | None = None,
    ) -> None:
        self._mesh = Mesh(address, user, password, on_gap)

    def __await__(self) -> Any:
        return self._mesh._start().__await__()

    async def __aenter__(self) -> "Mesh":
        return await self._mesh._start()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._mesh.close()


class Mesh:
    """A connection to a mesh."""

    def __init__(
        self, address: str, user: str | None, password: str | None, on_gap: Callable[[Gap], object] | None = None
    ) -> None:
        # Whoever has the address of the HTTP port has this one, too.
        self._address = re.sub("^http", "ws", address).rstrip("/") + "/v1/socket"
        self._login = {"user": user, "password": password}
        self._on_gap = on_gap
        self._socket: WatchedConnection | None = None
        self._session: str | None = None
        self._last_id = 0
        self._connections = 0
        self._sessions = 0
        self._failures = 0
        self._requests: dict[int, _Request] = {}
        self._interests: dict[tuple[str, str | None], _Interest] = {}
        self._procedures: dict[str, _Served] = {}
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._handled = Handled()
        self._told = 0
        # Whether the session is new and may still lack subscriptions.
        self._must_subscribe = False
        # How many of the messages that the session has dropped were reported.
        self._lost_total = 0
        self._background: set[asyncio.Task[Any]] = set()
        self._opened = asyncio.Event()
        self._is_closing = False
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._runner: asyncio.Task[None] | None = None

    async def subscribe(self, pattern: str, *, retained: bool = False, group: str | None = None) -> Subscription:
        """Subscribes to a topic, or to all that a pattern matches: `*` is one segment, `#` any number.

        With `retained`, the last values of these topics come first. Of all subscribers of a `group`, one gets each
        message.
        """
        await self._is_open()
        subscription = Subscription(pattern, group, retained, self._leave)
        interest = self._interests.setdefault((pattern, group), _Interest())
        interest.subscriptions[subscription] = 0
        try:
            if retained or not interest.is_active:
                await self._insist(lambda: self._announce(interest, subscription), lambda: self._sessions)
        except BaseException:
            self._forget(subscription)
            subscription.release()
            raise
        return subscription

    async def publish(
        self,
        topic: str,
        content: Content = b"",
        *,
        retained: bool = False,
        lifetime: float | None = None,
        acknowledged: bool = False,
        headers: dict[str, str] | None = None,
        content_type: str | None = None,
    ) -> Published:
        """Publishes to a topic.

        With `retained`, later subscribers get it as well, for `lifetime` seconds if given. With `acknowledged`, it
        returns when all subscribers have the message.
        """
        how: dict[str, Any] = {"retain": retained, "acknowledged": acknowledged, "headers": headers}
        how |= {"content_type": content_type, "for_ms": None if lifetime is None else _ms("lifetime", lifetime)}
        answer = await self._ask_once_open("publish", topic=topic, **encode(content), **how)
        return Published(answer["reached"], answer["missed"])

    async def call(
        self, procedure: str, content: Content = b"", *, timeout: float = 5.0, idempotent: bool = False
    ) -> Content:
        """Calls a procedure, and returns its result. Cancelling this stops it."""
        request = self._new_id()
        how: dict[str, Any] = {"timeout_ms": _ms("timeout", timeout), "idempotent": idempotent}
        try:
            answer = await self._ask_once_open("call", request, procedure=procedure, **encode(content), **how)
        except asyncio.CancelledError:
            # Sending may have to wait, and the caller must not.
            self._spawn(self._send({"do": "cancel", "id": request}))
            raise
        return decode(answer)

    async def serve(self, procedure: str, handler: Handler, *, concurrency: int | None = None) -> None:
        """Answers calls of a procedure, from this and any other node. What `handler` raises is the caller's error.

        With `concurrency`, it works on so many calls at once, and others wait.
        """
        if concurrency and not concurrency >= 1:
            raise ValueError("`concurrency` must be 1 or more")
        await self._is_open()
        if procedure in self._procedures:
            raise MaculaError("conflict", f"{procedure} is served already")
        self._procedures[procedure] = _Served(handler, concurrency)
        try:
            await self._insist(lambda: self._ask("serve", procedure=procedure), lambda: self._connections)
        except BaseException:
            self._procedures.pop(procedure, None)
            raise

    async def unserve(self, procedure: str) -> None:
        """Answers no further calls of this procedure."""
        if self._procedures.pop(procedure, None) and self._opened.is_set():
            await self._ask("unserve", procedure=procedure)

    async def closed(self) -> None:
        """Waits until the connection has ended for good, and raises why, if it was not closed here."""
        await asyncio.shield(self._ended)

    async def close(self) -> None:
        """Ends the connection, and everything on it."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT):
                    await self._report()
                    socket = self._socket
                    self._is_closing = True
                    if socket:
                        await socket.close()
        finally:
            if self._runner:
                self._runner.cancel()
            self._end(None)
        if self._runner:
            await asyncio.wait([self._runner], timeout=CLOSE_TIMEOUT)

    async def _start(self) -> "Mesh":
        """Fails if the gateway cannot be reached or does not let the user in."""
        if not self._runner:
            self._runner = asyncio.create_task(self._run())
            # However it ends, nobody is left waiting for it.
            self._runner.add_done_callback(lambda _: self._end(None))
        try:
            await self._settled(None)
        except asyncio.CancelledError:
            self._runner.cancel()
            raise
        if self._ended.done():
            await self._ended
        return self

    async def _run(self) -> None:
        """Connects, again and again."""
        # Why the gateway ended the last connection that was signed in, if it did.
        dismissal = ""
        while True:
            connections = self._connections
            try:
                await self._connect()
                lost = self._unreachable("closed")
            except MaculaError as error:
                lost = error
            except Exception as error:
                # A bad port is a ValueError, a proxy may need a missing module, and so on.
                lost = self._unreachable(str(error) or type(error).__name__)
            if self._is_closing:
                return
            farewell = self._socket.protocol.close_rcvd if self._socket else None
            if farewell and farewell.reason and lost.code == "unreachable":
                lost = self._unreachable(farewell.reason)
            if self._connections > connections:
                dismissal = farewell.reason if farewell and farewell.code == REFUSED else ""
            elif dismissal and lost.code == "forbidden":
                # The gateway has revoked these credentials, so further attempts are useless.
                return self._end(MaculaError("forbidden", dismissal))
            self._lost(lost)
            # Who was never let in has a wrong address or password.
            if (farewell and farewell.code == REPLACED) or not self._connections:
                return self._end(lost)
            level = logging.WARNING if lost.code == "forbidden" else logging.INFO
            log.log(level, "lost the connection; reconnecting: %s", lost, extra={"error": lost})
            pause = min(PAUSE_MIN * 2 ** min(self._failures, 16), PAUSE_MAX)
            self._failures += 1
            # Not all clients of a gateway that restarts come in the same moment.
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))

    def _unreachable(self, cause: str) -> MaculaError:
        """The address, and that of a proxy, may hold a password."""
        hidden = [re.sub(r"(//|^)\S*@", r"\1", text) for text in (self._address, cause)]
        return unreachable(": ".join(hidden), bool(self._session))

    async def _connect(self) -> None:
        """Signs in, and handles all that comes until the connection is lost."""
        # The library's pings keep the gateway's side alive. Their answers may wait behind a large message.
        opened = await open_socket(
            self._address, max_size=MESSAGE_BYTES_MAX, ping_timeout=None, create_connection=WatchedConnection
        )
        socket = self._socket = cast(WatchedConnection, opened)
        tasks: list[asyncio.Task[None]] = []
        try:
            await self._sign_in(socket)
            tasks = [asyncio.create_task(work) for work in (self._read(socket), self._watch(socket), self._maintain())]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            # This also wakes tasks that wait to send.
            socket.transport.abort()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _sign_in(self, socket: WatchedConnection) -> None:
        resume = {"session": self._session, "after": self._handled.up_to} if self._session else None
        hello = {"id": self._new_id(), "do": "hello", **self._login, "confirm": True, "resume": resume}
        try:
            async with asyncio.timeout(SIGN_IN_TIMEOUT):
                await socket.send(serialize({name: value for name, value in hello.items() if value is not None}))
                text = await socket.recv()
        except TimeoutError:
            raise self._unreachable("it does not answer") from None
        try:
            answer = parse(text)
            if "error" in answer:
                raise MaculaError.read(answer["error"])
            welcome = answer["ok"]
            self._session, is_resumed = welcome["session"], welcome["resumed"]
        except (ValueError, TypeError, KeyError):
            raise self._unreachable("it does not speak the protocol of a gateway") from None
        if not is_resumed:
            # What is left of the former session is done with; this one begins to count anew.
            self._handled = Handled()
            self._told = 0
            self._lost_total = 0
            self._sessions += 1
            self._must_subscribe = True
            for interest in self._interests.values():
                interest.ids.clear()
        self._note_lost_total(welcome.get("lost_total", 0))

    async def _read(self, socket: WatchedConnection) -> None:
        async for text in socket:
            self._receive(parse(text))

    async def _watch(self, socket: WatchedConnection) -> None:
        """Raises once the connection makes no progress."""
        watchdog = socket.watchdog
        while not watchdog.is_stalled:
            if watchdog.ping_at is None and (watchdog.is_quiet or self._requests):
                watchdog.ping_at = watchdog.sent_bytes
                self._spawn(self._ping(socket))
            await asyncio.sleep(_watchdog.TICK)
            watchdog.tick()
        raise self._unreachable("it does not answer")

    async def _ping(self, socket: WatchedConnection) -> None:
        """The answer shows that the gateway has all earlier requests, and that none of their answers is on its way.

        Only such rounds count against a request, so a slow connection lets none expire.
        """
        earlier = list(self._requests.items())
        with suppress(MaculaError):
            await self._ask("ping")
        socket.watchdog.ping_at = None
        for number, request in earlier:
            if request.seconds_left > 0:
                request.seconds_left -= _watchdog.TICK
            elif number in self._requests:
                self._settle(number, MaculaError("timeout", "the gateway did not answer the request", None, True))

    async def _maintain(self) -> None:
        await self._restore()
        while True:
            await asyncio.sleep(TAKEN_EVERY)
            await self._report()

    async def _restore(self) -> None:
        """Takes up everything where it was."""
        if self._must_subscribe:
            interests = list(self._interests.values())
            for interest in interests:
                if interest.subscriptions and (refusal := await self._again(self._announce(interest, None))):
                    self._withdraw(interest, refusal)
            self._must_subscribe = False
            if interests:
                self._report_gap(None)
        for procedure in list(self._procedures):
            await self._again(self._ask("serve", procedure=procedure))
        self._connections += 1
        self._failures = 0
        self._opened.set()

    @staticmethod
    async def _again(request: Awaitable[Any]) -> MaculaError | None:
        """Returns a refusal: what the user may no longer do must not keep the rest from going on."""
        try:
            await request
        except MaculaError as error:
            if error.code in ("unreachable", "timeout", "overloaded"):
                raise
            log.error("could not go on with everything: %s", error)
            return error
        return None

    def _withdraw(self, interest: _Interest, error: MaculaError) -> None:
        """The gateway has ended a subscription, or refuses to make it again."""
        for subscription in list(interest.subscriptions):
            self._forget(subscription)
            subscription.stop(error)

    def _note_lost_total(self, total: int) -> None:
        """The session has dropped `total` messages since it began."""
        if total > self._lost_total:
            self._report_gap(total - self._lost_total)
            self._lost_total = total

    def _report_gap(self, lost: int | None) -> None:
        async def report() -> None:
            if not self._on_gap:
                log.warning(
                    "%s", f"{lost} messages were dropped" if lost else "the session was lost: messages may be missing"
                )
                return
            try:
                if inspect.isawaitable(result := self._on_gap(Gap(lost))):
                    await result
            except Exception:
                log.exception("`on_gap` failed")

        self._spawn(report())

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """The event loop keeps only weak references to tasks."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _announce(self, interest: _Interest, newest: Subscription | None) -> None:
        """Subscribes under a new number, which is in each message. Retained values are only for those who asked now."""
        request = self._new_id()
        asking = [newest] if newest else list(interest.subscriptions)
        interest.subscriptions.update({subscription: request for subscription in asking})
        interest.ids.add(request)
        subscription = asking[0]
        retained = any(asking.retained for asking in asking)
        names = {"pattern": subscription.pattern, "group": subscription.group}
        await self._ask("subscribe", request, **names, retained=retained)
        interest.is_active = True

    async def _leave(self, subscription: Subscription) -> None:
        if self._forget(subscription) and self._opened.is_set():
            await self._ask("unsubscribe", pattern=subscription.pattern, group=subscription.group)

    def _forget(self, subscription: Subscription) -> bool:
        """Whether it was the last with this pattern."""
        key = (subscription.pattern, subscription.group)
        interest = self._interests.get(key)
        if not interest or interest.subscriptions.pop(subscription, None) is None or interest.subscriptions:
            return False
        del self._interests[key]
        return True

    def _receive(self, received: dict[str, Any]) -> None:
        match received:
            case {"message": message}:
                self._deliver(message)
            case {"call": call}:
                number = call["number"]
                self._calls[number] = asyncio.create_task(self._answer(call))
                self._calls[number].add_done_callback(lambda _: self._calls.pop(number, None))
            case {"cancelled": number}:
                if number in self._calls:
                    self._calls[number].cancel()
            case {"unsubscribed": {"subscription": request, "error": error}}:
                for interest in [interest for interest in self._interests.values() if request in interest.ids]:
                    self._withdraw(interest, MaculaError.read(error))
            case {"lost": _, "total": total}:
                self._note_lost_total(total)
            case {"lost": lost}:
                self._report_gap(lost)
            case {"id": request} if request in self._requests and self._socket:
                self._socket.watchdog.answered(self._requests[request].sent_bytes)
                self._settle(request, MaculaError.read(received["error"]) if "error" in received else received["ok"])

    def _settle(self, request: int, outcome: Any) -> None:
        future = self._requests.pop(request).answer
        if future.done():
            return
        if isinstance(outcome, MaculaError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)

    def _deliver(self, message: dict[str, Any]) -> None:
        number, is_retained = message["number"], message.get("retained", False)
        ids = message["subscriptions"]
        interests = [interest for interest in self._interests.values() if not interest.ids.isdisjoint(ids)]
        subscriptions = [
            subscription
            for interest in interests
            for subscription, asked in interest.subscriptions.items()
            if not is_retained or (subscription.retained and asked in ids)
        ]
        handled = self._handled
        if not handled.begin(number, len(subscriptions)):
            return
        headers, content_type = message.get("headers", {}), message.get("content_type")
        given = Message(message["topic"], decode(message), headers, content_type, is_retained)
        for subscription in subscriptions:
            subscription.put(given, lambda: handled.end(number))

    async def _answer(self, call: dict[str, Any]) -> None:
        about = {"do": "answer", "call": call["number"]}
        try:
            asked = Call(decode(call), call["caller"], call["timeout_ms"] / 1000)
            # JSON cannot hold everything: that is an error of the handler as well.
            answer = serialize(about | encode(await self._procedures[call["procedure"]].answer(asked)))
        except Exception as error:
            # The gateway takes no JSON with half a surrogate pair, which names of files may have.
            text = str(error)[:65536].encode(errors="replace").decode()
            answer = serialize(about | {"error": text or type(error).__name__})
        await self._say(answer)

    async def _report(self) -> None:
        """Tells the gateway which messages it need not keep."""
        if self._handled.up_to > self._told:
            self._told = self._handled.up_to
            await self._send({"do": "taken", "number": self._told})

    def _new_id(self) -> int:
        self._last_id += 1
        return self._last_id

    async def _ask(self, what: str, request: int | None = None, **fields: Any) -> Any:
        request = request or self._new_id()
        said = {name: value for name, value in fields.items() if value is not None or name == "payload"}
        text = serialize({"id": request, "do": what, **said})
        socket = self._socket
        if not socket or socket.state is not State.OPEN:
            # It closes, and its end is not known yet.
            self._opened.clear()
            raise Unsent
        seconds = fields["timeout_ms"] / 1000 + CALL_GRACE if what == "call" else ANSWER_TIMEOUT
        answer = asyncio.get_running_loop().create_future()
        self._requests[request] = _Request(answer, seconds, socket.watchdog.sent_bytes + len(text))
        try:
            # If this fails, the end of the connection settles the request.
            await self._say(text)
            return await answer
        finally:
            self._requests.pop(request, None)
            answer.cancel()

    async def _send(self, message: dict[str, Any]) -> None:
        await self._say(serialize(message))

    async def _ask_once_open(self, what: str, request: int | None = None, **fields: Any) -> Any:
        while True:
            await self._is_open()
            with suppress(Unsent):
                return await self._ask(what, request, **fields)

    async def _insist(self, ask: Callable[[], Awaitable[Any]], begun: Callable[[], int]) -> None:
        """Asks, and does so again if the connection breaks before the answer comes.

        If the next connection has taken it up by itself, `begun` returns another number.
        """
        for tries in range(1, TRIES_MAX + 1):
            await self._is_open()
            before = begun()
            try:
                await ask()
                return
            except MaculaError as error:
                if error.code != "unreachable" or tries == TRIES_MAX:
                    raise
            await self._is_open()
            if begun() != before:
                return

    async def _say(self, text: str) -> None:
        if self._socket:
            self._socket.watchdog.sent_bytes += len(text)
            with suppress(ConnectionClosed):
                await self._socket.send(text)

    async def _is_open(self) -> None:
        await self._settled(PATIENCE)
        if self._ended.done():
            raise self._ended.exception() or unreachable("the connection was closed")
        if not self._opened.is_set():
            raise unreachable(str(self._unreachable("it does not answer")))

    async def _settled(self, patience: float | None) -> None:
        """Waits until there is a connection, or will be none any more."""
        if self._opened.is_set():
            return
        opened = asyncio.ensure_future(self._opened.wait())
        either: set[asyncio.Future[Any]] = {opened, self._ended}
        try:
            await asyncio.wait(either, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
        finally:
            opened.cancel()

    def _lost(self, error: MaculaError) -> None:
        self._socket = None
        self._opened.clear()
        for request in list(self._requests):
            self._settle(request, error)
        for task in self._calls.values():
            task.cancel()

    def _end(self, error: MaculaError | None) -> None:
        if self._ended.done():
            return
        self._lost(error or unreachable("the connection was closed", True))
        for interest in self._interests.values():
            for subscription in interest.subscriptions:
                subscription.stop(error)
        if error:
            self._ended.set_exception(error)
            # Not everybody waits for it.
            self._ended.exception()
        else:
            self._ended.set_result(None)


def _ms(name: str, seconds: float) -> int:
    if not math.isfinite(seconds):
        raise ValueError(f"`{name}` must be a finite number of seconds, not {seconds}")
    return round(seconds * 1000)
