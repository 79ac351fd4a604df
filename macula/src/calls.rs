//! Procedures and calls of a [`Node`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use macula_proto::{Key, Name, Realm};
use macula_rpc::{
    Caching, Call, CallRequest, Handler, HandlerFuture, PartSender, Procedures, ProviderInfo,
    RegisterOptions, Registration, RegistrationInfo, Reply, ResultStream,
};
use macula_transport::AnyTransport;

use crate::join::Presence;
use crate::layers::AnyDirectory;

use crate::{Answer, CodecError, Error, IntoPayload, Node, spans};

/// So long whoever looks for providers waits at most until its node has joined.
const JOINING_MAX: Duration = Duration::from_secs(10);

/// Procedures and calls.
impl Node {
    /// Offers a procedure until the [`Registration`] is dropped. [`Registration::keep`] offers it for as long
    /// as the node runs.
    ///
    /// At most 64 calls of it run at once; further ones are refused. [`register_in`](Self::register_in) takes
    /// another limit.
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

    /// As [`register`](Self::register), in a given realm and with options.
    ///
    /// # Errors
    /// As [`register`](Self::register); [`Error::Register`] also for a description of more than 256 bytes.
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

    /// Withdraws a procedure, and returns once the directory knows. Dropping the registration does the same
    /// in the background.
    ///
    /// # Errors
    /// [`Error::Closed`] if the node is shut down.
    pub fn unregister(&self, registration: Registration) -> Answer<()> {
        self.on_node(async move {
            registration.unregister().await;
            Ok(())
        })
    }

    /// Calls a procedure on any node that offers it, with a payload of at most 1 MiB. Dropping the future
    /// cancels the call and stops its handler.
    ///
    /// The call has `rpc.default_timeout` (default 5 s). `rpc.routing_strategy` chooses the provider
    /// (default: this node if it offers the procedure, else any).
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
    ///   [`may_have_run`](crate::CallError::may_have_run) tells whether the handler may have started.
    /// - [`Error::NotJoined`] if joining the mesh took all the time; the call ran nowhere then.
    pub fn call(&self, procedure: &str, payload: impl IntoPayload) -> Answer<Reply> {
        let request = request(procedure, payload.into_payload());
        let node = self.clone();
        Answer::new(async move { node.call_now(request?.realm(node.realm())).await })
    }

    /// As [`call`](Self::call), with a timeout, a strategy, headers or a target: see [`CallRequest`]. A
    /// request is for the realm `default` unless it names another, whatever the node's first realm is.
    ///
    /// ```no_run
    /// # async fn example(node: macula::Node) -> Result<(), macula::Error> {
    /// use std::time::Duration;
    /// use macula::{CallRequest, Strategy};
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
    pub fn call_with(&self, request: CallRequest) -> Answer<Reply> {
        let node = self.clone();
        Answer::new(async move { node.call_now(request).await })
    }

    async fn call_now(&self, request: CallRequest) -> Result<Reply, Error> {
        let request = self.prepared(request).await?;
        Ok(spans::call(request, |request| self.inner.core.rpc.call(request)).await?)
    }

    /// Returns a handle for calling one procedure often. It caches what the node knows of the procedure, so
    /// each call costs less.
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
    /// [`Error::Name`] with the rule that the name breaks.
    pub fn caller(&self, procedure: &str) -> Result<Caller, Error> {
        Ok(self.caller_with(CallRequest::new(procedure.parse()?).realm(self.realm())))
    }

    /// As [`caller`](Self::caller), with the options of a [`CallRequest`]. Each call brings its own payload.
    /// Options that the request leaves open are taken from the node's configuration now, and do not follow
    /// later changes.
    pub fn caller_with(&self, request: CallRequest) -> Caller {
        let request = self.with_defaults(request);
        let presence = self.inner.presence.clone();
        let rpc = self.inner.core.rpc.clone();
        let caller = Arc::new(rpc.caller(request.clone()));
        Caller { caller, early: Arc::new(Early { presence, rpc, request }) }
    }

    /// As [`call_with`](Self::call_with), for a handler that sends [progress](Call::progress) before its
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

    /// As [`call_stream`](Self::call_stream), for a request that comes in parts as well.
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

    /// The nodes that offer a procedure, in order of node id, with their load as far as this node knows it. A
    /// node with seeds first waits up to 10 s until it has joined.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid, [`Error::Directory`] if the look-up fails.
    pub fn providers(&self, procedure: &str) -> Answer<Vec<ProviderInfo>> {
        self.providers_in(self.realm(), procedure)
    }

    /// As [`providers`](Self::providers), in a given realm.
    ///
    /// # Errors
    /// As [`providers`](Self::providers).
    pub fn providers_in(&self, realm: Realm, procedure: &str) -> Answer<Vec<ProviderInfo>> {
        let inner = self.inner.clone();
        self.on_node_with(procedure.parse::<Name>(), |procedure| async move {
            inner.presence.arrived_at_best(JOINING_MAX).await;
            Ok(inner.core.rpc.providers(realm, procedure).await?)
        })
    }

    /// The procedures that this node offers.
    pub fn registrations(&self) -> Vec<RegistrationInfo> {
        self.inner.core.rpc.registrations()
    }

    /// The directory key at which providers of a procedure announce themselves.
    ///
    /// # Errors
    /// [`Error::Name`] if the name is invalid.
    pub fn procedure_key(&self, procedure: &str) -> Result<Key, Error> {
        let procedure: Name = procedure.parse()?;
        Ok(Key::derive("procedure", &self.realm(), procedure.as_str()))
    }

    async fn prepared(&self, request: CallRequest) -> Result<CallRequest, Error> {
        let inner = &self.inner;
        once_joined(&inner.presence, &inner.core.rpc, self.with_defaults(request)).await
    }

    /// Deadline, strategy and whether answers are kept may change while the node runs, so they are read at each call.
    pub(crate) fn with_defaults(&self, mut request: CallRequest) -> CallRequest {
        let config = self.inner.config.load();
        request.timeout.get_or_insert(config.rpc.default_timeout);
        request.strategy.get_or_insert(config.rpc.routing_strategy.into());
        if !config.rpc.cache_enabled {
            request.caching = Some(Caching::Off);
        }
        request
    }
}

type Rpc = macula_rpc::Rpc<AnyTransport, AnyDirectory>;

/// A node that has met nobody yet joins first, within the call's time: it cannot know who offers the procedure, unless it
/// does so itself.
async fn once_joined(presence: &Presence, rpc: &Rpc, mut request: CallRequest) -> Result<CallRequest, Error> {
    let is_own = |own: &RegistrationInfo| own.procedure == request.procedure && own.realm == request.realm;
    if presence.has_arrived() || rpc.registrations().iter().any(is_own) {
        return Ok(request);
    }
    let cancelled = async {
        match &request.cancel {
            Some(cancel) => cancel.cancelled().await,
            None => std::future::pending().await,
        }
    };
    let within = request.timeout.unwrap_or_default();
    tokio::select! {
        left = presence.arrived_within(within) => request.timeout = Some(left?),
        // The layer below knows how to say that.
        () = cancelled => {}
    }
    Ok(request)
}

/// A handle for calling one procedure often: see [`Node::caller`]. Clones share its cache.
#[derive(Clone)]
pub struct Caller {
    caller: Arc<macula_rpc::Caller<AnyTransport, AnyDirectory>>,
    /// For calls before the node has joined.
    early: Arc<Early>,
}

struct Early {
    presence: Arc<Presence>,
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
            // What is kept at hand knows nothing of traces.
            if !caller.early.presence.has_arrived() || spans::are_on() {
                // Boxed, so that the others do not carry its state.
                return Box::pin(caller.early.call(bytes, content_type)).await;
            }
            Ok(caller.caller.call(bytes, content_type).await?)
        })
    }
}

impl Early {
    async fn call(&self, payload: Bytes, content_type: &str) -> Result<Reply, Error> {
        let request = self.request.clone().payload(payload).content_type(content_type);
        let request = once_joined(&self.presence, &self.rpc, request).await?;
        Ok(spans::call(request, |request| self.rpc.call(request)).await?)
    }
}

impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Caller").field(&self.caller).finish()
    }
}

/// A request with a payload, if both name and payload are good.
pub(crate) fn request(
    procedure: &str,
    payload: Result<(Bytes, &'static str), CodecError>,
) -> Result<CallRequest, Error> {
    let (bytes, content_type) = payload?;
    Ok(CallRequest::new(procedure.parse()?).payload(bytes).content_type(content_type))
}

/// A handler of any type, so that offering one is compiled once: see [`Answer`].
struct AnyHandler(Box<dyn Handler>);

impl Handler for AnyHandler {
    fn handle(&self, call: Call) -> HandlerFuture {
        spans::serve(call, |call| self.0.handle(call))
    }
}
