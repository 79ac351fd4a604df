//! Handlers for the commands of a WebSocket client.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::BoxFuture;
use macula::HandlerError;
use macula_gateway_core::client::Client;
use macula_gateway_core::delivery::{SendRetained, Subscription};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::offers::IncomingCall;
use macula_gateway_core::session::Attached;
use macula_http::messaging::procedure_name;
use macula_http::{ErrorCode, Failure, Whole, whole};
use macula_proto::erase::boxed;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::command::{COMMANDS, Command};
use super::durable::Consumers;
use super::platform::{Platform, PlatformRequest};
use super::served::{ServedProcedures, reply};
use super::writer::Responses;
use crate::http::content::JsonPayload;
use crate::http::request::pattern;
use crate::http::session::subscription;
use crate::http::topics::PublishResult;
use crate::http::{procedures, topics};

/// Maximum number of requests and incoming calls in flight per client. Further ones are refused.
const IN_FLIGHT_MAX: usize = 256;

/// Hint for an unknown command.
const COMMANDS_HINT: &str = "the commands are `publish`, `subscribe`, `unsubscribe`, `call`, `cancel`, `serve`, `unserve`, `answer`, `taken`, `acknowledge`, `delete` and `ping`; docs/reference/http.md has those for state, logs, leases and streams";

/// The in-flight requests of one connection. Dropping it cancels all of them except publishes.
pub(super) struct Requests {
    hub: Arc<Hub>,
    client: Arc<Client>,
    session: Arc<Attached>,
    answers: Responses,
    in_flight: JoinSet<()>,
    publishing: JoinSet<()>,
    platform: Platform,
    /// The requests that `cancel` can abort, by id.
    cancellable: HashMap<u32, AbortHandle>,
    served: ServedProcedures,
    consumers: Consumers,
    last_call: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Subscribe {
    pattern: String,
    group: Option<String>,
    #[serde(default)]
    retained: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Unsubscribe {
    pattern: String,
    group: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Procedure {
    procedure: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Answer {
    #[serde(deserialize_with = "whole")]
    call: u64,
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Taken {
    #[serde(deserialize_with = "whole")]
    number: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DurableName {
    durable: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acknowledge {
    durable: String,
    #[serde(deserialize_with = "whole")]
    sequence: u64,
}

impl Requests {
    pub(super) fn new(
        hub: Arc<Hub>,
        client: Arc<Client>,
        session: Arc<Attached>,
        answers: Responses,
        calls: mpsc::Sender<IncomingCall>,
    ) -> Self {
        let in_flight = JoinSet::new();
        let publishing = JoinSet::new();
        let served = ServedProcedures::new(calls);
        let cancellable = HashMap::new();
        let platform = Platform::new(hub.clone(), client.clone());
        let consumers = Consumers::default();
        Self {
            hub,
            client,
            session,
            answers,
            in_flight,
            publishing,
            platform,
            cancellable,
            served,
            consumers,
            last_call: 0,
        }
    }

    /// Executes one command, and sends an error response if it fails.
    pub(super) async fn take(&mut self, text: &str) {
        let (id, outcome) = match Command::read(text) {
            Ok(command) => (command.id, self.begin(command).await),
            Err(failure) => (None, Err(failure)),
        };
        if let Err(failure) = outcome {
            self.answers.answer::<()>(id, Err(failure)).await;
        }
    }

    async fn begin(&mut self, mut command: Command<'_>) -> Result<(), Failure> {
        if !COMMANDS.contains(&command.what.as_str()) {
            return Err(unknown(&command.what));
        }
        command.check_sizes()?;
        match &*command.what {
            "publish" => self.publish(command).await,
            "subscribe" if command.has("durable") => {
                let id = command.required_id()?;
                let request = command.rest()?;
                self.consumers.subscribe(
                    self.hub.clone(),
                    self.client.clone(),
                    self.answers.clone(),
                    id,
                    request,
                )
            }
            "unsubscribe" if command.has("durable") => {
                let id = command.id;
                let was_there = self.consumers.detach(&command.rest::<DurableName>()?.durable);
                self.answers.answer(id, Ok(json!({ "was_there": was_there }))).await;
                Ok(())
            }
            "acknowledge" => {
                let id = command.id;
                let Acknowledge { durable, sequence } = command.rest()?;
                self.consumers.acknowledge(&durable, sequence);
                self.answers.answer(id, Ok(json!({}))).await;
                Ok(())
            }
            "delete" => self.delete(command).await,
            "subscribe" => self.subscribe(command).await,
            "unsubscribe" => self.unsubscribe(command).await,
            "call" => self.call(command).await,
            "serve" => self.serve(command).await,
            "unserve" => {
                let id = command.id;
                let procedure = procedure_name(&command.rest::<Procedure>()?.procedure)?;
                let was_there = self.served.withdraw(&procedure);
                self.answers.answer(id, Ok(json!({ "was_there": was_there }))).await;
                Ok(())
            }
            "answer" => {
                let has_content = command.has_content();
                let payload = command.content()?;
                let Answer { call, error } = command.rest()?;
                if has_content && error.is_some() {
                    return Err(Failure::invalid("an answer can have a payload or an `error`, not both"));
                }
                let outcome = error.map_or_else(|| Ok(reply(payload)), |error| Err(HandlerError::new(error)));
                self.served.answer(call, outcome);
                Ok(())
            }
            "progress" => self.progress(command).await,
            "cancel" => {
                let id = command.required_id()?;
                command.finish()?;
                if let Some(call) = self.cancellable.remove(&id) {
                    call.abort();
                }
                self.platform.cancel(id);
                Ok(())
            }
            "taken" => {
                self.session.acknowledge_up_to(command.rest::<Taken>()?.number);
                Ok(())
            }
            "ping" => {
                let id = command.required_id()?;
                command.finish()?;
                self.answers.answer(Some(id), Ok(json!({}))).await;
                Ok(())
            }
            "hello" => Err(Failure::invalid("`hello` was already sent on this connection")),
            _ => self.begin_platform(command).await,
        }
    }

    async fn begin_platform(&mut self, command: Command<'_>) -> Result<(), Failure> {
        let id = command.required_id();
        let what = command.what.clone();
        let request = PlatformRequest::read(command)?.ok_or_else(|| unknown(&what))?;
        let id = id?;
        self.start_cancellable(id, boxed(self.platform.clone().execute(id, request))).await
    }

    async fn progress(&mut self, mut command: Command<'_>) -> Result<(), Failure> {
        let id = command.required_id()?;
        let part = reply(command.content()?);
        let Whole(call) = command.take("call")?;
        command.finish()?;
        let sending = self.served.clone().progress(call, part);
        self.start_cancellable(id, async move { sending.await.map(|()| json!({})) }).await
    }

    async fn publish(&mut self, mut command: Command<'_>) -> Result<(), Failure> {
        let id = command.id;
        let payload = command.content()?;
        let topic: String = command.take("topic")?;
        let mut message = command.rest::<topics::PublishOptions>()?.message(&topic, payload)?;
        message.session = Some(self.session.session());
        let hub = self.hub.clone();
        let client = self.client.clone();
        let publishing = async move {
            hub.publish(&client, message).await.map(PublishResult::from).map_err(Failure::from)
        };
        if let Some(publishing) = self.begin_now(id, publishing).await? {
            self.publishing.spawn(boxed(publishing));
        }
        Ok(())
    }

    async fn subscribe(&mut self, command: Command<'_>) -> Result<(), Failure> {
        let id = command.required_id()?;
        let Subscribe { pattern: text, group, retained } = command.rest()?;
        let retained = if retained { SendRetained::Always } else { SendRetained::Never };
        let wanted = Subscription { identifier: Some(id), ..subscription(&text, group, retained)? };
        self.session.adopt_spelling(self.hub.node.operator().spelling_for(&text));
        let session = self.session.clone();
        let subscribing =
            async move { session.subscribe(wanted).await.map(|()| json!({})).map_err(Failure::from) };
        self.start(Some(id), subscribing).await?;
        Ok(())
    }

    async fn unsubscribe(&mut self, command: Command<'_>) -> Result<(), Failure> {
        let id = command.id;
        let Unsubscribe { pattern: wanted, group } = command.rest()?;
        let wanted = pattern(&wanted)?;
        let group = group.map(Into::into);
        let session = self.session.clone();
        self.start(id, async move {
            let was_there = session.unsubscribe(&wanted, group.as_ref());
            session.persisted().await;
            Ok(json!({ "was_there": was_there }))
        })
        .await?;
        Ok(())
    }

    async fn delete(&mut self, command: Command<'_>) -> Result<(), Failure> {
        let id = command.id;
        let DurableName { durable } = command.rest()?;
        self.consumers.detach(&durable);
        let hub = self.hub.clone();
        let client = self.client.clone();
        let deletion = async move {
            hub.delete_durable(&client, &durable).await.map(|was_there| json!({ "was_there": was_there }))
        };
        self.start(id, deletion).await?;
        Ok(())
    }

    async fn call(&mut self, mut command: Command<'_>) -> Result<(), Failure> {
        let id = command.required_id()?;
        let payload = command.content()?;
        let procedure: String = command.take("procedure")?;
        let options: procedures::CallOptions = command.rest()?;
        let hub = self.hub.clone();
        let client = self.client.clone();
        let call =
            async move { options.call(&hub, &client, &procedure, payload).await.map(JsonPayload::of_reply) };
        self.start_cancellable(id, call).await
    }

    async fn start_cancellable<T: Serialize + Send + 'static>(
        &mut self,
        id: u32,
        request: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<(), Failure> {
        if let Some(task) = self.start(Some(id), request).await? {
            self.cancellable.retain(|_, task| !task.is_finished());
            self.cancellable.insert(id, task);
        }
        Ok(())
    }

    async fn serve(&mut self, command: Command<'_>) -> Result<(), Failure> {
        let id = command.required_id()?;
        let procedure = procedure_name(&command.rest::<Procedure>()?.procedure)?;
        let offering = self.served.clone().offer(self.hub.clone(), self.client.clone(), id, procedure);
        self.start(Some(id), async move { offering.await.map(|()| json!({})) }).await?;
        Ok(())
    }

    /// Forwards an incoming call to the client. If too many are in flight, the caller sees a stopped handler.
    pub(super) fn forward(&mut self, incoming: IncomingCall) {
        if self.has_room() {
            self.last_call += 1;
            let served = self.served.clone();
            let answers = self.answers.clone();
            self.in_flight.spawn(boxed(served.forward(self.last_call, incoming, answers)));
        }
    }

    /// Starts a request. If it cannot complete immediately, spawns it and returns a handle to cancel it.
    async fn start<T: Serialize + Send + 'static>(
        &mut self,
        id: Option<u32>,
        request: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<Option<AbortHandle>, Failure> {
        let begun = self.begin_now(id, request).await?;
        Ok(begun.map(|request| self.in_flight.spawn(request)))
    }

    /// Polls a request once, so that messages are published in arrival order. Returns the future if it is
    /// still pending.
    async fn begin_now<T: Serialize + Send + 'static>(
        &mut self,
        id: Option<u32>,
        request: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<Option<BoxFuture<'static, ()>>, Failure> {
        if !self.has_room() {
            let why = format!("{IN_FLIGHT_MAX} requests are already in flight: wait for a response");
            return Err(Failure::new(ErrorCode::Overloaded, why));
        }
        let answers = self.answers.clone();
        let hub = self.hub.clone();
        let mut request: BoxFuture<'static, ()> = Box::pin(async move {
            let outcome = request.await.map_err(|failure| failure.with_names(&hub.node));
            answers.answer(id, outcome).await;
        });
        let begun = poll_fn(|context| Poll::Ready(request.as_mut().poll(context))).await;
        Ok(begun.is_pending().then_some(request))
    }

    fn has_room(&mut self) -> bool {
        while self.in_flight.try_join_next().is_some() || self.publishing.try_join_next().is_some() {}
        self.in_flight.len() + self.publishing.len() < IN_FLIGHT_MAX
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        // Clients often disconnect right after their last publish, which must still complete.
        self.publishing.detach_all();
    }
}

fn unknown(command: &str) -> Failure {
    let start = format!("{command:.32}");
    Failure::invalid(format!("unknown command `{}`", start.escape_debug())).hint(Some(COMMANDS_HINT))
}
