"""The gateway connection: requests, session resumption and incoming calls."""

import asyncio
import inspect
import logging
import math
import random
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, cast

from websockets.asyncio.client import connect as open_socket
from websockets.exceptions import ConnectionClosed
from websockets.protocol import State

from . import _watchdog
from ._channel import Channel, deadline_after
from ._content import MESSAGE_BYTES_MAX, RECEIVED_BYTES_MAX, Content, decode, encode, milliseconds, parse, serialize
from ._errors import MaculaError, Unsent, unreachable
from ._lease import Election, Lease, hold
from ._log import Log
from ._spelling import canonical
from ._state import Kind, SharedState
from ._subscription import AckTracker, DurableSubscription, Subscription, read_message
from ._watchdog import WatchedConnection

log = logging.getLogger("macula")

BACKOFF_MIN = 0.5
"""Initial reconnection delay in seconds. It doubles after each failed attempt."""
BACKOFF_MAX = 30.0

RECONNECT_WAIT = 10.0
"""Maximum number of seconds that a request waits for the client to reconnect."""

TRIES_MAX = 5
"""Maximum number of attempts for a request that is interrupted by disconnections."""

ACK_INTERVAL = 0.1
"""Seconds between acknowledgements of handled messages."""

FILTERED_MESSAGES_MAX = 1000
"""Number of unhandled messages at which a filtered subscription leaves further ones in the gateway's queue."""

SIGN_IN_TIMEOUT = 15.0
"""Seconds allowed for the gateway to respond to `hello`."""

ANSWER_TIMEOUT = 30.0
"""Seconds allowed for the gateway to respond to a request that it has received."""

UNTIMED = ("next", "lock", "campaign", "progress", "call_stream")
"""The requests whose response may take any time."""

CALL_GRACE = 5.0
"""Seconds added to a call's timeout when waiting for the gateway's response."""

DEADLINE_GRACE = 0.5
"""Seconds after the caller's timeout in which the gateway can still report the outcome."""

CLOSE_TIMEOUT = 2.0
"""Seconds that `close` waits for the gateway."""

REPLACED = 4001
"""Close code sent when another connection takes over the session."""
REFUSED = 1008
"""Close code sent when the gateway rejects or disconnects the user."""


@dataclass(frozen=True)
class Call:
    """An incoming call, passed to its handler."""

    content: Content
    caller: str
    """Id of the calling node, or of the calling client's gateway."""
    timeout: float
    """The caller's timeout in seconds."""
    user: str | None = None
    """The calling client's user, as stated by `caller`. `None` if a node calls for itself."""
    _progress: Callable[[Content], Awaitable[object]] | None = field(default=None, repr=False, compare=False)

    async def progress(self, content: Content) -> None:
        """Sends a part of a streamed reply. It is discarded unless the caller has asked for a stream."""
        if self._progress:
            await self._progress(content)


@dataclass(frozen=True)
class Published:
    """Delivery report of a published message."""

    reached: int
    """Number of nodes and subscriptions that received the message."""
    missed: int
    """Number of nodes and subscriptions that should have received it but did not."""
    queued: int = 0
    """Number of nodes in `reached` for which an acknowledged message still waits in the gateway's outbox."""


@dataclass(frozen=True)
class Gap:
    """A notification that subscriptions may have missed messages."""

    lost: int | None
    """Number of dropped messages, or `None` if the session was lost and the number is unknown."""
    durable: str | None = None
    """Name of the durable subscription that has the gap."""


Handler = Callable[[Call], Content | Awaitable[Content]]


@dataclass
class _Interest:
    """One subscription at the gateway, shared by all local subscriptions with the same pattern and group."""

    ids: set[int] = field(default_factory=set)
    """Ids of this session's subscribe requests. In-flight messages may still carry an older id."""
    is_active: bool = False
    subscriptions: dict[Subscription, int] = field(default_factory=dict)
    """Maps each local subscription to the id of the request that delivers its retained values."""


@dataclass
class _Request:
    """A request awaiting its response."""

    answer: asyncio.Future[Any]
    seconds_left: float
    sent_bytes: int


class _Served:
    """A procedure served by this client."""

    def __init__(self, handler: Handler, concurrency: int | None) -> None:
        self._handler = handler
        self._permits = asyncio.Semaphore(concurrency) if concurrency else nullcontext()

    async def answer(self, call: Call) -> Content:
        async with self._permits:
            result = self._handler(call)
            return await result if inspect.isawaitable(result) else result


class connect:
    """Connects to a gateway's `gateway.http` listener, such as `ws://127.0.0.1:8081`.

    Use `async with connect(…) as mesh`, or `mesh = await connect(…)` followed by `await mesh.close()`.
    `on_gap` is called when subscriptions may have missed messages. By default, a warning is logged.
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
        if error:
            # The exception may have interrupted the handling of a message.
            for subscription in self._mesh._durables.values():
                subscription.decline()
        await self._mesh.close()


class Mesh:
    """A connection to a mesh."""

    def __init__(
        self, address: str, user: str | None, password: str | None, on_gap: Callable[[Gap], object] | None = None
    ) -> None:
        # Accept `http://` URLs too, because HTTP and WebSocket share a port.
        self._address = re.sub("^http", "ws", address).rstrip("/") + "/v1/socket"
        self._login = {"user": user, "password": password}
        self._on_gap = on_gap
        self._socket: WatchedConnection | None = None
        self._session: str | None = None
        self._message_bytes_max = MESSAGE_BYTES_MAX
        self._last_id = 0
        self._connections = 0
        self._sessions = 0
        self._failures = 0
        self._requests: dict[int, _Request] = {}
        self._interests: dict[tuple[str, str | None], _Interest] = {}
        self._durables: dict[str, DurableSubscription] = {}
        self._procedures: dict[str, _Served] = {}
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._acks = AckTracker()
        self._acknowledged = 0
        # Whether the session is new and may still lack subscriptions.
        self._must_subscribe = False
        # Number of dropped messages already reported for this session.
        self._lost_total = 0
        self._background: set[asyncio.Task[Any]] = set()
        self._opened = asyncio.Event()
        self._is_closing = False
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._runner: asyncio.Task[None] | None = None
        self._disconnection: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._channel = Channel(
            self._request_once_open, self._new_id, self._cancel, lambda: self._disconnection, self._has_closed
        )

    async def subscribe(
        self,
        pattern: str,
        *,
        retained: bool = False,
        group: str | None = None,
        durable: str | None = None,
        filter: str | None = None,
    ) -> Subscription:
        """Subscribes to a topic or pattern. In a pattern, `*` matches one segment and `#` any number.

        With `retained`, the retained values of matching topics are delivered first. With `group`, each
        message goes to only one member of that queue group.

        With `durable`, the gateway stores messages under that name until they are acknowledged, also while the
        client is away and after `end`. See `delete_durable`.

        With a `filter` such as `json.amount > 10`, only matching messages arrive. Unless it is durable, such a
        subscription reports a gap after each reconnection.
        """
        if filter is not None and group is not None:
            raise ValueError("`filter` cannot be combined with `group`")
        if durable is not None and (retained or group is not None):
            raise ValueError("`durable` cannot be combined with `retained` or `group`")
        await self._wait_until_open()
        if durable is not None:
            return await self._subscribe_durably(pattern, durable, filter)
        if filter is not None:
            return await self._subscribe_filtered(pattern, filter, retained)
        subscription = Subscription(pattern, group, retained, self._leave)
        interest = self._interests.setdefault((canonical(pattern), group), _Interest())
        interest.subscriptions[subscription] = 0
        try:
            if retained or not interest.is_active:
                await self._retry(lambda: self._send_subscribe(interest, subscription), lambda: self._sessions)
        except BaseException:
            self._forget(subscription)
            subscription.release()
            raise
        return subscription

    async def delete_durable(self, name: str) -> bool:
        """Deletes a durable subscription of this user with its stored messages, and returns whether it existed."""
        if subscription := self._durables.get(name):
            await subscription.end()
        answer = await self._request_once_open("delete", durable=name)
        return bool(answer["was_there"])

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
        """Publishes a message.

        With `retained`, future subscribers also receive it, for `lifetime` seconds if that is set. With
        `acknowledged`, waits until all subscribers have acknowledged it.
        """
        options: dict[str, Any] = {"retain": retained, "acknowledged": acknowledged, "headers": headers}
        options |= {"content_type": content_type, "for_ms": milliseconds("lifetime", lifetime)}
        answer = await self._request_once_open("publish", topic=topic, **encode(content), **options)
        return Published(answer["reached"], answer["missed"], answer.get("queued", 0))

    async def call(
        self,
        procedure: str,
        content: Content = b"",
        *,
        timeout: float = 5.0,
        idempotent: bool = False,
        node: str | None = None,
    ) -> Content:
        """Calls a procedure and returns its result. Cancelling the task cancels the call.

        `node` selects the provider by its name or id.
        """
        request = self._new_id()
        options: dict[str, Any] = {
            "timeout_ms": milliseconds("timeout", timeout),
            "idempotent": idempotent,
            "node": node,
            "deadline": deadline_after(timeout),
        }
        try:
            answer = await self._request_once_open("call", request, procedure=procedure, **encode(content), **options)
        except asyncio.CancelledError:
            self._cancel(request)
            raise
        return decode(answer)

    async def call_stream(
        self, procedure: str, content: Content = b"", *, timeout: float = 60.0, node: str | None = None
    ) -> AsyncGenerator[Content, None]:
        """Calls a procedure, and yields each part of its reply, including the result unless that is empty or `None`.

        `timeout` applies to the whole call. Leaving the iteration cancels it.
        """
        fields = {"procedure": procedure, "timeout_ms": milliseconds("timeout", timeout), "node": node}
        parts = self._channel.stream("call_stream", fields | encode(content), deadline=deadline_after(timeout))
        async with aclosing(parts):
            async for part in parts:
                if not part["last"] or part["payload"] not in ("", None):
                    yield decode(part)

    def state(self, name: str, *path: str, kind: Kind | None = None) -> SharedState:
        """Returns a shared object, or the field at `path` of a map. `kind` selects among those with the same name."""
        return SharedState(self._channel, name, path, kind)

    def log(self, name: str) -> Log:
        """Returns a log, which its first entry creates."""
        return Log(self._channel, name)

    def election(self, name: str) -> Election:
        """Returns an election to campaign in or to observe."""
        return Election(self._channel, name)

    def lock(
        self, name: str, *, shared: bool = False, ttl: float = 10.0, timeout: float | None = None
    ) -> AbstractAsyncContextManager[Lease]:
        """Holds a lock during an `async with` block. If it is lost, the block is cancelled and raises `LeaseLost`.

        The next holder can start `ttl` seconds (1 to 60) after this client has failed. Without a `timeout`, the wait
        continues through outages. With 0, a lock that is taken raises `conflict`.
        """
        return hold(self._channel, "lock", {"name": name, "shared": shared}, ttl, timeout)

    async def serve(self, procedure: str, handler: Handler, *, concurrency: int | None = None) -> None:
        """Registers a handler for a procedure. Exceptions raised by `handler` are returned to the caller.

        `concurrency` limits the number of simultaneous calls. Further calls are queued.
        """
        if concurrency and not concurrency >= 1:
            raise ValueError("`concurrency` must be 1 or more")
        await self._wait_until_open()
        if procedure in self._procedures:
            raise MaculaError("conflict", f"{procedure} is already being served")
        self._procedures[procedure] = _Served(handler, concurrency)
        try:
            await self._retry(lambda: self._request("serve", procedure=procedure), lambda: self._connections)
        except BaseException:
            self._procedures.pop(procedure, None)
            raise

    async def unserve(self, procedure: str) -> None:
        """Unregisters a procedure."""
        if self._procedures.pop(procedure, None) and self._opened.is_set():
            await self._request("unserve", procedure=procedure)

    async def closed(self) -> None:
        """Waits until the client has closed permanently. Raises the cause unless `close` was called."""
        await asyncio.shield(self._ended)

    async def close(self) -> None:
        """Closes the connection, ending all subscriptions, procedures and pending requests."""
        for subscription in self._durables.values():
            subscription.stop(None)
            subscription.release()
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
        """Makes the first connection. Raises if the gateway is unreachable or refuses the user."""
        if not self._runner:
            self._runner = asyncio.create_task(self._run())
            # Wake all waiters, regardless of how the task ends.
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
        """Connects, and reconnects with backoff until the client closes."""
        # The gateway's reason for closing the last authenticated connection, if it gave one.
        close_reason = ""
        while True:
            connections = self._connections
            try:
                await self._connect()
                lost = self._unreachable("closed")
            except MaculaError as error:
                lost = error
            except Exception as error:
                # For example, an invalid port raises ValueError, and a proxy may need a missing module.
                lost = self._unreachable(str(error) or type(error).__name__)
            if self._is_closing:
                return
            close_frame = self._socket.protocol.close_rcvd if self._socket else None
            if close_frame and close_frame.reason and lost.code == "unreachable":
                lost = self._unreachable(close_frame.reason)
            if self._connections > connections:
                close_reason = close_frame.reason if close_frame and close_frame.code == REFUSED else ""
            elif close_reason and lost.code == "forbidden":
                # The credentials were revoked, so do not retry.
                return self._end(MaculaError("forbidden", close_reason))
            self._lost(lost)
            # Give up if the session was taken over, or if the first attempt failed (wrong address or
            # password).
            if (close_frame and close_frame.code == REPLACED) or not self._connections:
                return self._end(lost)
            level = logging.WARNING if lost.code == "forbidden" else logging.INFO
            log.log(level, "lost the connection; reconnecting: %s", lost, extra={"error": lost})
            pause = min(BACKOFF_MIN * 2 ** min(self._failures, 16), BACKOFF_MAX)
            self._failures += 1
            # Add jitter, so that clients do not all reconnect at once after a gateway restart.
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))

    def _unreachable(self, cause: str) -> MaculaError:
        """Builds an `unreachable` error, removing any credentials from gateway and proxy URLs."""
        hidden = [re.sub(r"(//|^)\S*@", r"\1", text) for text in (self._address, cause)]
        return unreachable(": ".join(hidden), bool(self._session))

    async def _connect(self) -> None:
        """Signs in and handles incoming messages until the connection is lost."""
        # WebSocket pings are only keep-alives. They get no timeout, because a large message can delay the
        # pong.
        opened = await open_socket(
            self._address, max_size=RECEIVED_BYTES_MAX, ping_timeout=None, create_connection=WatchedConnection
        )
        socket = self._socket = cast(WatchedConnection, opened)
        self._disconnection = asyncio.get_running_loop().create_future()
        tasks: list[asyncio.Task[None]] = []
        try:
            await self._sign_in(socket)
            tasks = [asyncio.create_task(work) for work in (self._read(socket), self._watch(socket), self._maintain())]
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            # Aborting also wakes tasks that are blocked on sending.
            socket.transport.abort()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _sign_in(self, socket: WatchedConnection) -> None:
        resume = {"session": self._session, "after": self._acks.up_to} if self._session else None
        hello = {"id": self._new_id(), "do": "hello", **self._login, "confirm": True, "resume": resume}
        try:
            async with asyncio.timeout(SIGN_IN_TIMEOUT):
                await socket.send(serialize({name: value for name, value in hello.items() if value is not None}))
                text = await socket.recv()
        except TimeoutError:
            raise self._unreachable("the gateway is not responding") from None
        try:
            answer = parse(text)
            if "error" in answer:
                raise MaculaError.read(answer["error"])
            welcome = answer["ok"]
            self._session, is_resumed = welcome["session"], welcome["resumed"]
            self._message_bytes_max = int(welcome.get("message_bytes_max", MESSAGE_BYTES_MAX))
        except (ValueError, TypeError, KeyError):
            raise self._unreachable("the server does not speak the gateway protocol") from None
        if not is_resumed:
            # Discard the old session's state. Sequence numbers start again in the new one.
            self._acks = AckTracker()
            self._acknowledged = 0
            self._lost_total = 0
            self._sessions += 1
            self._must_subscribe = True
            for interest in self._interests.values():
                interest.ids.clear()
        self._note_lost_total(welcome.get("lost_total", 0))

    async def _read(self, socket: WatchedConnection) -> None:
        async for text in socket:
            socket.watchdog.partial_bytes = 0
            self._receive(parse(text))

    async def _watch(self, socket: WatchedConnection) -> None:
        """Raises when the connection stalls."""
        watchdog = socket.watchdog
        while not watchdog.is_stalled:
            is_waiting = any(request.seconds_left < math.inf for request in self._requests.values())
            if watchdog.ping_at is None and (watchdog.is_quiet or is_waiting):
                watchdog.ping_at = watchdog.sent_bytes
                self._spawn(self._ping(socket))
            await asyncio.sleep(_watchdog.TICK)
            watchdog.tick()
        raise self._unreachable("the gateway is not responding")

    async def _ping(self, socket: WatchedConnection) -> None:
        """Pings the gateway and advances request timeouts.

        The reply proves that the gateway has received all earlier requests and that no response is still in
        transit. Only completed pings count towards a timeout, so requests do not expire on a slow connection.
        """
        earlier = list(self._requests.items())
        with suppress(MaculaError):
            await self._request("ping")
        socket.watchdog.ping_at = None
        for number, request in earlier:
            if request.seconds_left > 0:
                request.seconds_left -= _watchdog.TICK
            elif number in self._requests:
                self._settle(number, MaculaError("timeout", "the gateway did not respond to the request", None, True))

    async def _maintain(self) -> None:
        await self._restore()
        while True:
            await asyncio.sleep(ACK_INTERVAL)
            await self._report()

    async def _restore(self) -> None:
        """Restores subscriptions and procedures after connecting."""
        if self._must_subscribe:
            interests = list(self._interests.values())
            for interest in interests:
                if interest.subscriptions and (
                    refusal := await self._try_restore(self._send_subscribe(interest, None))
                ):
                    self._withdraw(interest, refusal)
            self._must_subscribe = False
            if interests:
                self._report_gap(None)
        for subscription in list(self._durables.values()):
            if subscription.is_active and (refusal := await self._try_restore(self._attach(subscription))):
                self._withdraw_durable(subscription, refusal)
        for procedure in list(self._procedures):
            await self._try_restore(self._request("serve", procedure=procedure))
        self._connections += 1
        self._failures = 0
        self._opened.set()

    @staticmethod
    async def _try_restore(request: Awaitable[Any]) -> MaculaError | None:
        """Awaits a request, returning a refusal instead of raising it so that the rest can still be restored."""
        try:
            await request
        except MaculaError as error:
            if error.code in ("unreachable", "timeout", "overloaded", "closed"):
                raise
            log.error("failed to restore a subscription or procedure: %s", error)
            return error
        return None

    def _withdraw(self, interest: _Interest, error: MaculaError) -> None:
        """Stops the local subscriptions of a pattern that the gateway ended or refused to restore."""
        for subscription in list(interest.subscriptions):
            self._forget(subscription)
            subscription.stop(error)

    def _note_lost_total(self, total: int) -> None:
        """Reports a gap if `total`, the number of messages dropped in this session, has increased."""
        if total > self._lost_total:
            self._report_gap(total - self._lost_total)
            self._lost_total = total

    def _report_gap(self, lost: int | None, durable: str | None = None) -> None:
        async def report() -> None:
            if not self._on_gap:
                log.warning(
                    "%s", f"{lost} messages were dropped" if lost else "the session was lost: messages may be missing"
                )
                return
            try:
                if inspect.isawaitable(result := self._on_gap(Gap(lost, durable))):
                    await result
            except Exception:
                log.exception("`on_gap` failed")

        self._spawn(report())

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Runs `work` in the background, holding a reference because the event loop only keeps weak ones."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    def _cancel(self, request: int) -> None:
        # Send in the background, so that a full socket buffer does not block the caller.
        if self._opened.is_set():
            self._spawn(self._send({"do": "cancel", "id": request}))

    def _has_closed(self) -> bool:
        """Returns whether `close` was called. Raises the cause if the client has closed by itself."""
        if self._ended.done():
            self._ended.result()
        return self._ended.done()

    async def _send_subscribe(self, interest: _Interest, newest: Subscription | None) -> None:
        """Subscribes under a new request id, which routes retained values only to the requesting
        subscriptions.
        """
        request = self._new_id()
        asking = [newest] if newest else list(interest.subscriptions)
        interest.subscriptions.update({subscription: request for subscription in asking})
        interest.ids.add(request)
        subscription = asking[0]
        retained = any(asking.retained for asking in asking)
        names: dict[str, Any] = {"pattern": subscription.pattern, "group": subscription.group}
        await self._request("subscribe", request, **names, retained=retained)
        interest.is_active = True

    async def _leave(self, subscription: Subscription) -> None:
        if self._forget(subscription) and self._opened.is_set():
            await self._request("unsubscribe", pattern=subscription.pattern, group=subscription.group)

    def _forget(self, subscription: Subscription) -> bool:
        """Removes a subscription and returns whether it was the last one with its pattern and group."""
        key = (canonical(subscription.pattern), subscription.group)
        interest = self._interests.get(key)
        if not interest or interest.subscriptions.pop(subscription, None) is None or interest.subscriptions:
            return False
        del self._interests[key]
        return True

    async def _subscribe_filtered(self, pattern: str, filter: str, retained: bool) -> Subscription:
        opened = asyncio.Event()
        fields = {"pattern": pattern, "filter": filter, "retained": retained}
        messages = self._channel.follow(
            "subscribe_filtered", fields, lambda: self._report_gap(None) if opened.is_set() else opened.set()
        )

        async def deliver() -> None:
            window = asyncio.Semaphore(FILTERED_MESSAGES_MAX)
            try:
                async with aclosing(messages):
                    async for message in messages:
                        if message["lost"]:
                            self._report_gap(message["lost"])
                        subscription.put(read_message(message), window.release)
                        await window.acquire()
                subscription.stop(None)
            except MaculaError as error:
                subscription.stop(error)
            opened.set()

        delivering = self._spawn(deliver())
        subscription = Subscription(pattern, None, retained, lambda _: delivering.cancel())
        try:
            await opened.wait()
        except BaseException:
            delivering.cancel()
            raise
        if subscription.error:
            raise subscription.error
        return subscription

    async def _subscribe_durably(self, pattern: str, name: str, filter: str | None) -> Subscription:
        if name in self._durables:
            raise MaculaError("conflict", f"{name} is already being consumed")
        subscription: DurableSubscription = DurableSubscription(pattern, name, lambda _: self._detach(subscription))
        subscription.filter = filter
        self._durables[name] = subscription
        try:
            await self._retry(lambda: self._attach(subscription), lambda: 0)
        except BaseException:
            self._withdraw_durable(subscription, None)
            self._spawn(self._unsubscribe_durable(name))
            raise
        subscription.is_active = True
        return subscription

    async def _attach(self, subscription: DurableSubscription) -> None:
        """Subscribes after the last handled message, and reports a gap if the subscription was created again."""
        name = subscription.name
        if self._durables.get(name) is not subscription:
            return
        after = subscription.acks.up_to
        request = subscription.request = self._new_id()
        try:
            answer = await self._request(
                "subscribe",
                request,
                pattern=subscription.pattern,
                durable=name,
                filter=subscription.filter,
                after=after,
            )
        except MaculaError as error:
            if not after or error.code != "not_found":
                raise
            subscription.acks = AckTracker()
            subscription.acknowledged = 0
            return await self._attach(subscription)
        if subscription.is_active and not answer["resumed"]:
            self._report_gap(None, name)

    async def _detach(self, subscription: DurableSubscription) -> None:
        if self._durables.get(subscription.name) is not subscription:
            return
        await self._acknowledge(subscription)
        self._withdraw_durable(subscription, None)
        await self._unsubscribe_durable(subscription.name)

    async def _unsubscribe_durable(self, name: str) -> None:
        """Stops the gateway's consumer, unless the application has subscribed again."""
        if name not in self._durables:
            # A lost connection also stops the consumer.
            with suppress(MaculaError):
                await self._request("unsubscribe", durable=name)

    def _withdraw_durable(self, subscription: DurableSubscription, error: MaculaError | None) -> None:
        if self._durables.get(subscription.name) is subscription:
            del self._durables[subscription.name]
            subscription.stop(error)

    def _durable_of(self, request: int) -> DurableSubscription | None:
        return next((durable for durable in self._durables.values() if durable.request == request), None)

    def _receive(self, received: dict[str, Any]) -> None:
        match received:
            case {"message": message}:
                self._deliver(message)
            case {"durable": message}:
                self._deliver_durable(message)
            case {"gap": {"subscription": request, "lost": lost}}:
                if durable := self._durable_of(request):
                    self._report_gap(lost, durable.name)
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
                if durable := self._durable_of(request):
                    self._withdraw_durable(durable, MaculaError.read(error))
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
        handled = self._acks
        if not handled.begin(number, len(subscriptions)):
            return
        given = read_message(message)
        for subscription in subscriptions:
            subscription.put(given, lambda: handled.end(number))

    def _deliver_durable(self, message: dict[str, Any]) -> None:
        sequence = message["sequence"]
        subscription = self._durable_of(message["subscription"])
        if not subscription or not subscription.acks.begin(sequence, 1):
            return
        handled = subscription.acks
        subscription.put(read_message(message), lambda: handled.end(sequence))

    async def _answer(self, call: dict[str, Any]) -> None:
        about = {"do": "answer", "call": call["number"]}
        try:
            asked = Call(
                decode(call),
                call["caller"],
                call["timeout_ms"] / 1000,
                call.get("user"),
                lambda part: self._request("progress", call=call["number"], **encode(part)),
            )
            # Encoding is inside the `try`, because an unserializable result is also a handler error.
            answer = serialize(about | encode(await self._procedures[call["procedure"]].answer(asked)))
        except Exception as error:
            # The gateway rejects unpaired surrogates, which can occur in file names.
            text = str(error)[:65536].encode(errors="replace").decode()
            answer = serialize(about | {"error": text or type(error).__name__})
        await self._send_text(answer)

    async def _report(self) -> None:
        """Acknowledges handled messages, so that the gateway can discard them."""
        if self._acks.up_to > self._acknowledged:
            self._acknowledged = self._acks.up_to
            await self._send({"do": "taken", "number": self._acknowledged})
        for subscription in list(self._durables.values()):
            await self._acknowledge(subscription)

    async def _acknowledge(self, subscription: DurableSubscription) -> None:
        if subscription.acks.up_to > subscription.acknowledged:
            subscription.acknowledged = subscription.acks.up_to
            await self._send({"do": "acknowledge", "durable": subscription.name, "sequence": subscription.acknowledged})

    def _new_id(self) -> int:
        self._last_id += 1
        return self._last_id

    async def _request(self, what: str, request: int | None = None, deadline: float = math.inf, **fields: Any) -> Any:
        request = request or self._new_id()
        present = {name: value for name, value in fields.items() if value is not None or name == "payload"}
        text = serialize({"id": request, "do": what, **present}, self._message_bytes_max)
        socket = self._socket
        if not socket or socket.state is not State.OPEN:
            # The socket is closing, but the connection task has not noticed yet.
            self._opened.clear()
            raise Unsent
        seconds = fields["timeout_ms"] / 1000 + CALL_GRACE if what == "call" else ANSWER_TIMEOUT
        seconds = math.inf if what in UNTIMED else seconds
        answer = asyncio.get_running_loop().create_future()
        self._requests[request] = _Request(answer, seconds, socket.watchdog.sent_bytes + len(text))
        expiring = self._spawn(self._expire(socket, request, deadline)) if deadline < math.inf else None
        try:
            # If sending fails, the disconnection fails the request.
            await self._send_text(text)
            return await answer
        finally:
            self._requests.pop(request, None)
            answer.cancel()
            if expiring:
                expiring.cancel()

    async def _expire(self, socket: WatchedConnection, request: int, deadline: float) -> None:
        """Fails a request after its deadline, unless a large message is in transit."""
        await asyncio.sleep(deadline - time.monotonic())
        while request in self._requests:
            # A separate wait lets the response be read even if the event loop was blocked beyond the deadline.
            await asyncio.sleep(DEADLINE_GRACE)
            if (pending := self._requests.get(request)) and not socket.watchdog.is_transferring(pending.sent_bytes):
                self._cancel(request)
                error = MaculaError("timeout", "the gateway did not respond within the timeout", may_have_run=True)
                self._settle(request, error)

    async def _send(self, message: dict[str, Any]) -> None:
        await self._send_text(serialize(message))

    async def _request_once_open(
        self, what: str, request: int | None = None, deadline: float = math.inf, **fields: Any
    ) -> Any:
        while True:
            await self._wait_until_open(deadline)
            with suppress(Unsent):
                return await self._request(what, request, deadline, **fields)

    async def _retry(self, attempt: Callable[[], Awaitable[Any]], generation: Callable[[], int]) -> None:
        """Runs `attempt`, retrying if the connection breaks before the response arrives.

        Stops early if `generation` changes, which means that the reconnection already repeated the request.
        """
        for tries in range(1, TRIES_MAX + 1):
            await self._wait_until_open()
            before = generation()
            try:
                await attempt()
                return
            except MaculaError as error:
                if error.code != "unreachable" or tries == TRIES_MAX:
                    raise
            await self._wait_until_open()
            if generation() != before:
                return

    async def _send_text(self, text: str) -> None:
        if self._socket:
            self._socket.watchdog.sent_bytes += len(text)
            with suppress(ConnectionClosed):
                await self._socket.send(text)

    async def _wait_until_open(self, deadline: float = math.inf) -> None:
        await self._settled(min(RECONNECT_WAIT, deadline + DEADLINE_GRACE - time.monotonic()))
        if self._ended.done():
            raise self._ended.exception() or unreachable("the connection was closed")
        if not self._opened.is_set():
            raise unreachable(str(self._unreachable("the gateway is not responding")))

    async def _settled(self, timeout: float | None) -> None:
        """Waits until the client is connected or permanently closed, or until `timeout` expires."""
        if self._opened.is_set():
            return
        opened = asyncio.ensure_future(self._opened.wait())
        either: set[asyncio.Future[Any]] = {opened, self._ended}
        try:
            await asyncio.wait(either, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        finally:
            opened.cancel()

    def _lost(self, error: MaculaError) -> None:
        self._socket = None
        self._opened.clear()
        if not self._disconnection.done():
            self._disconnection.set_result(None)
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
        for durable in list(self._durables.values()):
            self._withdraw_durable(durable, error)
        if error:
            self._ended.set_exception(error)
            # Mark the exception as retrieved, so that asyncio does not warn if `closed` is never awaited.
            self._ended.exception()
        else:
            self._ended.set_result(None)
