//! Remote procedure calls.
//!
//! A node offers a procedure with [`Node::register`], and any node of the realm calls it with [`Node::call`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_diagnostics::spans;
use macula_proto::{Key, Name, Realm};
pub use macula_rpc::{
    Attempt, Caching, Call, CallError, CallRequest, CallerGone, Cause, Handler, HandlerError,
    IntoRequestPayload, PartError, PartSender, ProviderInfo, RegisterError, RegisterOptions, Registration,
    RegistrationInfo, Reply, RequestParts, ResultStream, Strategy,
};
use macula_rpc::{HandlerFuture, Procedures};
use macula_transport::AnyTransport;

use crate::layers::AnyDirectory;
use crate::node::readiness::Deadline;
use crate::node::wiring::discovery::{Discovery, Milestone};
use crate::payload::{CodecError, IntoPayload};
use crate::{Answer, Error, Node, Operator};

/// Maximum time that a provider lookup waits for the node to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Procedures and calls.
impl Node {
    /// Offers a procedure until the returned [`Registration`] is dropped.
    ///
    /// Use [`Registration::keep`] to offer it for the lifetime of the node. At most 64 calls run
    /// concurrently, and further ones are refused. [`register_in`](Self::register_in) accepts a different
    /// limit.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = macula::Node::builder().listen("127.0.0.1:0").start().await?;
    /// use macula::{Call, Decode, HandlerError, Reply};
    ///
    /// async fn greet(call: Call) -> Result<Reply, HandlerError> {
    ///     match call.text()?.as_str() {
    ///         "" => Err(HandlerError::new("the name is missing").code(400)),
    ///         name => macula::reply(format!("hello, {name}")),
    ///     }
    /// }
    ///
    /// node.register("door.greet", greet).await?.keep();
    /// assert_eq!(node.call("door.greet", "Ada").await?.text()?, "hello, Ada");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid. [`Error::Register`] if this node already offers the procedure,
    /// the policy forbids it, or it cannot be announced.
    pub fn register(&self, procedure: &str, handler: impl Handler) -> Answer<Registration> {
        self.register_in(self.realm(), procedure, RegisterOptions::default(), handler)
    }

    /// Like [`register`](Self::register), in a given realm and with options.
    ///
    /// # Errors
    /// As for [`register`](Self::register); [`Error::Register`] also for a description of more than 256
    /// bytes.
    pub fn register_in(
        &self,
        realm: Realm,
        procedure: &str,
        options: RegisterOptions,
        handler: impl Handler,
    ) -> Answer<Registration> {
        self.offer(realm, procedure, options, AnyHandler(Box::new(handler)))
    }

    fn offer(
        &self,
        realm: Realm,
        procedure: &str,
        options: RegisterOptions,
        handler: AnyHandler,
    ) -> Answer<Registration> {
        let rpc = self.inner.core.rpc.clone();
        self.on_node_with(procedure.parse::<Name>(), |procedure| async move {
            Ok(rpc.register(realm, procedure, options, handler).await?)
        })
    }

    /// Withdraws a procedure and waits for the directory to be updated. Dropping the registration does the
    /// same in the background.
    ///
    /// # Errors
    /// [`Error::Closed`] if the node is shut down.
    pub fn unregister(&self, registration: Registration) -> Answer<()> {
        self.on_node(async move {
            registration.unregister().await;
            Ok(())
        })
    }

    /// Calls a procedure on any node that offers it.
    ///
    /// The payload is limited to 1 MiB. Dropping the future cancels the call and stops its handler. The
    /// timeout is `rpc.default_timeout` (5 s by default). `rpc.routing_strategy` selects the provider, and by
    /// default prefers this node.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::{Decode, Json};
    ///
    /// let reply = node.call("math.add", Json((1, 2))).await?;
    /// let Json(sum) = reply.decode::<Json<i64>>()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::Name`] if the name is invalid, [`Error::Codec`] if the payload cannot be encoded.
    /// - [`Error::Call`] if no provider takes the call, the handler fails, or time runs out.
    ///   [`may_have_run`](crate::rpc::CallError::may_have_run) tells whether the handler may have started.
    /// - [`Error::NotJoined`] if joining the mesh took all the time; the call ran nowhere then.
    pub fn call(&self, procedure: &str, payload: impl IntoPayload) -> Answer<Reply> {
        self.call_encoded(procedure, payload.into_payload())
    }

    fn call_encoded(
        &self,
        procedure: &str,
        payload: Result<(Bytes, &'static str), CodecError>,
    ) -> Answer<Reply> {
        match request(procedure, payload) {
            Ok(request) => self.call_with(request.realm(self.realm())),
            Err(error) => Answer::new(std::future::ready(Err(error))),
        }
    }

    /// Makes a call with the timeout, strategy, headers and target of a [`CallRequest`].
    ///
    /// A request without a realm uses the realm `default`, even if that is not the node's first realm.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use std::time::Duration;
    /// use macula::rpc::Strategy;
    /// use macula::CallRequest;
    ///
    /// let request = CallRequest::new("shop.stock".parse()?)
    ///     .realm(node.realm())
    ///     .payload("apples")
    ///     .timeout(Duration::from_millis(300))
    ///     .strategy(Strategy::Nearest)
    ///     .idempotent(true); // if the provider is lost, another one may get the call
    /// let reply = node.call_with(request).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Call`], or [`Error::NotJoined`] as for [`call`](Self::call).
    pub fn call_with(&self, mut request: CallRequest) -> Answer<Reply> {
        let node = self.clone();
        Answer::new(async move {
            if !node.inner.discovery.has_arrived() || spans::are_on() {
                // Boxed to keep the future of the usual path small.
                return Box::pin(node.call_now(request)).await;
            }
            node.set_defaults(&mut request);
            Ok(node.inner.core.rpc.call_borrowed(&request).await?)
        })
    }

    async fn call_now(&self, request: CallRequest) -> Result<Reply, Error> {
        let request = self.prepared(request).await?;
        Ok(spans::call(request, |request| self.inner.core.rpc.call(request)).await?)
    }

    /// Returns a handle for calling one procedure repeatedly. It caches the provider lookup, which makes each
    /// call cheaper.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::Decode;
    ///
    /// let celsius = node.caller("home.kitchen.celsius")?;
    /// loop {
    ///     println!("{}", celsius.call("").await?.text()?);
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn caller(&self, procedure: &str) -> Result<Caller, Error> {
        Ok(self.caller_with(CallRequest::new(procedure.parse()?).realm(self.realm())))
    }

    /// Like [`caller`](Self::caller), with the options of a [`CallRequest`].
    ///
    /// The request's payload is ignored. Unset options are copied from the current configuration and do not
    /// follow later changes.
    pub fn caller_with(&self, request: CallRequest) -> Caller {
        let request = self.with_defaults(request);
        let discovery = self.inner.discovery.clone();
        let rpc = self.inner.core.rpc.clone();
        let caller = Arc::new(rpc.caller(request.clone()));
        Caller { caller, uncached: Arc::new(UncachedCaller { discovery, rpc, request }) }
    }

    /// Like [`call_with`](Self::call_with), for a handler that sends [progress](Call::progress) before its
    /// reply. The timeout covers the whole stream.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use macula::{CallRequest, Decode};
    ///
    /// let mut results = node.call_stream(CallRequest::new("backup.run".parse()?)).await?;
    /// while let Some(progress) = results.next().await? {
    ///     println!("{}", progress.text()?);
    /// }
    /// println!("done: {}", results.reply().await?.text()?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Call`], or [`Error::NotJoined`] as for [`call`](Self::call).
    pub fn call_stream(&self, request: CallRequest) -> Answer<ResultStream> {
        let node = self.clone();
        Answer::new(async move {
            let request = node.prepared(request).await?;
            let rpc = &node.inner.core.rpc;
            Ok(spans::call(request, |request| rpc.call_stream(request)).await?)
        })
    }

    /// Like [`call_stream`](Self::call_stream), but also streams the request in parts.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// use macula::{CallRequest, Decode};
    ///
    /// let (mut parts, results) = node.call_duplex(CallRequest::new("text.count".parse()?)).await?;
    /// for line in ["one", "two"] {
    ///     // Waits while the handler takes them slowly, for as long as the call's deadline allows.
    ///     parts.send(line).await?;
    /// }
    /// parts.finish();
    /// println!("{}", results.reply().await?.text()?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Call`], or [`Error::NotJoined`] as for [`call`](Self::call).
    pub fn call_duplex(&self, request: CallRequest) -> Answer<(PartSender, ResultStream)> {
        let node = self.clone();
        Answer::new(async move {
            let request = node.prepared(request).await?;
            let rpc = &node.inner.core.rpc;
            Ok(spans::call(request, |request| rpc.call_duplex(request)).await?)
        })
    }

    async fn prepared(&self, request: CallRequest) -> Result<CallRequest, Error> {
        let inner = &self.inner;
        wait_until_joined(&inner.discovery, &inner.core.rpc, self.with_defaults(request)).await
    }

    /// Fills in unset options from the configuration, which may change between calls.
    pub(crate) fn with_defaults(&self, mut request: CallRequest) -> CallRequest {
        self.set_defaults(&mut request);
        request
    }

    fn set_defaults(&self, request: &mut CallRequest) {
        let config = self.inner.config.load();
        request.timeout.get_or_insert(config.rpc.default_timeout);
        request.strategy.get_or_insert(config.rpc.routing_strategy.into());
        if !config.rpc.cache_enabled {
            request.caching = Some(Caching::Off);
        }
    }
}

impl Operator<'_> {
    /// Returns the nodes that offer a procedure, in order of node id, with their load as far as this node
    /// knows it. A node with seeds first waits up to 10 s until it has joined.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid, [`Error::Directory`] if the lookup fails.
    pub fn providers(self, procedure: &str) -> Answer<Vec<ProviderInfo>> {
        self.providers_in(self.node.realm(), procedure)
    }

    /// Like [`providers`](Self::providers), in a given realm.
    ///
    /// # Errors
    /// As for [`providers`](Self::providers).
    pub fn providers_in(self, realm: Realm, procedure: &str) -> Answer<Vec<ProviderInfo>> {
        let inner = self.node.inner.clone();
        self.node.on_node_with(procedure.parse::<Name>(), |procedure| async move {
            inner.discovery.reaches(Milestone::Joined, Deadline::After(JOIN_TIMEOUT)).await;
            Ok(inner.core.rpc.providers(realm, procedure).await?)
        })
    }

    /// Returns the procedures that this node offers.
    pub fn registrations(self) -> Vec<RegistrationInfo> {
        self.node.inner.core.rpc.registrations()
    }

    /// Returns the directory key at which providers of a procedure announce themselves.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn procedure_key(self, procedure: &str) -> Result<Key, Error> {
        let procedure: Name = procedure.parse()?;
        Ok(Key::derive("procedure", &self.node.realm(), procedure.as_str()))
    }
}

type Rpc = macula_rpc::Rpc<AnyTransport, AnyDirectory>;

/// Waits for the node to join, unless it offers the procedure itself. The wait counts towards the call's
/// timeout.
async fn wait_until_joined(
    discovery: &Discovery,
    rpc: &Rpc,
    mut request: CallRequest,
) -> Result<CallRequest, Error> {
    let is_own = |own: &RegistrationInfo| own.procedure == request.procedure && own.realm == request.realm;
    if discovery.has_arrived() || rpc.registrations().iter().any(is_own) {
        return Ok(request);
    }
    let cancelled = async {
        match &request.cancel {
            Some(cancel) => cancel.cancelled().await,
            None => std::future::pending().await,
        }
    };
    let within = request.timeout.unwrap_or_default();
    let started = tokio::time::Instant::now();
    tokio::select! {
        has_joined = discovery.reaches(Milestone::Joined, Deadline::After(within)) => match has_joined {
            true => request.timeout = Some(within.saturating_sub(started.elapsed())),
            false => return Err(Error::NotJoined { waited: within, cause: discovery.failure().map(Box::new) }),
        },
        // The RPC layer reports the cancellation.
        () = cancelled => {}
    }
    Ok(request)
}

/// A handle for calling one procedure repeatedly, returned by [`Node::caller`]. Clones share its cache.
#[derive(Clone)]
pub struct Caller {
    caller: Arc<macula_rpc::Caller<AnyTransport, AnyDirectory>>,
    /// Used until the node has joined, and while tracing is enabled.
    uncached: Arc<UncachedCaller>,
}

struct UncachedCaller {
    discovery: Arc<Discovery>,
    rpc: Rpc,
    request: CallRequest,
}

impl Caller {
    /// Calls the procedure on any node that offers it.
    ///
    /// # Errors
    /// [`Error::Codec`], [`Error::Call`] or [`Error::NotJoined`], as for [`Node::call`].
    pub fn call(&self, payload: impl IntoPayload) -> Answer<Reply> {
        let caller = self.clone();
        let payload = payload.into_payload();
        Answer::new(async move {
            let (bytes, content_type) = payload?;
            // The cached path does not create spans.
            if !caller.uncached.discovery.has_arrived() || spans::are_on() {
                // Boxed to keep the future of the cached path small.
                return Box::pin(caller.uncached.call(bytes, content_type)).await;
            }
            Ok(caller.caller.call(bytes, content_type).await?)
        })
    }
}

impl UncachedCaller {
    async fn call(&self, payload: Bytes, content_type: &str) -> Result<Reply, Error> {
        let request = self.request.clone().payload(payload).content_type(content_type);
        let request = wait_until_joined(&self.discovery, &self.rpc, request).await?;
        Ok(spans::call(request, |request| self.rpc.call(request)).await?)
    }
}

impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Caller").field(&self.caller).finish()
    }
}

/// Builds a request, or fails if the name is invalid or the payload could not be encoded.
pub(crate) fn request(
    procedure: &str,
    payload: Result<(Bytes, &'static str), CodecError>,
) -> Result<CallRequest, Error> {
    let (bytes, content_type) = payload?;
    Ok(CallRequest::new(procedure.parse()?).payload(bytes).content_type(content_type))
}

/// A type-erased handler, so that registration is compiled only once. See [`Answer`].
struct AnyHandler(Box<dyn Handler>);

impl Handler for AnyHandler {
    fn handle(&self, call: Call) -> HandlerFuture {
        spans::serve(call, |call| self.0.handle(call))
    }
}
