//! The `Mutation` type.

use juniper::{GraphQLObject, graphql_object};
use macula::authorization::Right;
use macula::pubsub::Payload;
use macula_http::{ErrorCode, Failure};

use super::content::{Content, ContentInput};
use super::state::{StateChange, StateChangeResult, StateKind};
use super::{RootResult, unsigned};
use crate::http::graphql::context::{Caller, Context};
use crate::http::graphql::scalars::{Long, Scalar, int};
use crate::http::procedures::CallOptions;
use crate::http::state::{ChangeOptions, delete_for, location};
use crate::http::topics::PublishOptions;
use crate::http::{DurableWindows, logs};

pub(in crate::http::graphql) struct Mutation;

/// The delivery result of a published message.
#[derive(GraphQLObject)]
#[graphql(scalar = Scalar)]
struct Published {
    /// Number of recipients: other nodes, queue groups and local subscriptions.
    reached: i32,
    /// Number of recipients that did not receive the message. More accurate with `acknowledged`.
    missed: i32,
    /// Number of recipients that will get the message from the gateway's outbox. Always 0 without `acknowledged`.
    queued: i32,
}

#[graphql_object(context = Context, scalar = Scalar)]
impl Mutation {
    /// Publishes a message.
    async fn publish(
        context: &Context,
        topic: String,
        content: ContentInput,
        #[graphql(
            default = false,
            description = "Retains the message. An empty payload clears the retained value."
        )]
        retain: Option<bool>,
        #[graphql(description = "Lifetime of the retained value in milliseconds.")] for_ms: Option<Long>,
        #[graphql(default = false, description = "Waits up to 10 s for all subscribers to acknowledge.")]
        acknowledged: Option<bool>,
    ) -> RootResult<Published> {
        let caller @ Caller { hub, client, .. } = &*context.caller;
        let options = PublishOptions {
            retain: retain.unwrap_or_default(),
            for_ms: milliseconds("forMs", for_ms)?,
            acknowledged: acknowledged.unwrap_or_default(),
        };
        let message = options.message(&topic, content.into_payload()?)?;
        let reached = hub.publish(client, message).await.map_err(|failure| caller.error(failure))?;
        Ok(Some(Published {
            reached: int(reached.recipients),
            missed: int(reached.missed),
            queued: int(reached.queued),
        }))
    }

    /// Calls a procedure, and returns its reply.
    async fn call(
        context: &Context,
        procedure: String,
        content: Option<ContentInput>,
        #[graphql(description = "Defaults to the node's call timeout.")] timeout_ms: Option<Long>,
        #[graphql(
            default = false,
            description = "Allows a retry on another provider, so the call may run twice."
        )]
        idempotent: Option<bool>,
    ) -> RootResult<Content> {
        let caller @ Caller { hub, client, .. } = &*context.caller;
        let options = CallOptions {
            timeout_ms: milliseconds("timeoutMs", timeout_ms)?,
            idempotent: idempotent.unwrap_or_default(),
            node: None,
        };
        let payload = content.map_or_else(|| Ok(Payload::default()), ContentInput::into_payload)?;
        let reply =
            options.call(hub, client, &procedure, payload).await.map_err(|failure| caller.error(failure))?;
        Ok(Some(Content::new(reply.payload, &reply.content_type, reply.headers)))
    }

    /// Changes a shared state object, and creates it if necessary.
    async fn change_state(
        context: &Context,
        name: String,
        change: StateChange,
        #[graphql(description = "The value, set element or increment.")] content: ContentInput,
        #[graphql(description = "Lifetime of the value in milliseconds. Only valid with `SET`.")]
        for_ms: Option<Long>,
        #[graphql(
            description = "Required only for a new `MV` register, or if several objects share the name."
        )]
        kind: Option<StateKind>,
    ) -> RootResult<StateChangeResult> {
        let caller @ Caller { hub, client, .. } = &*context.caller;
        let options = ChangeOptions {
            change: change.into(),
            for_ms: milliseconds("forMs", for_ms)?,
            kind: kind.map(StateKind::parameter),
        };
        let changed = options.apply(hub, client, name, Vec::new(), content.into_bytes()?).await;
        Ok(Some(changed.map_err(|failure| caller.error(failure))?.into()))
    }

    /// Deletes a shared state object, and returns whether it existed.
    async fn delete_state(
        context: &Context,
        name: String,
        #[graphql(description = "Required only if several objects share the name.")] kind: Option<StateKind>,
    ) -> RootResult<bool> {
        let caller @ Caller { hub, client, .. } = &*context.caller;
        let location = location(name, kind.map(StateKind::parameter));
        match delete_for(hub, client, &location).await {
            Ok(_) => Ok(Some(true)),
            Err(failure) if failure.code() == ErrorCode::NotFound => Ok(Some(false)),
            Err(failure) => Err(caller.error(failure)),
        }
    }

    /// Appends an entry to a log, and returns its offset.
    async fn append(context: &Context, log: String, content: ContentInput) -> RootResult<Long> {
        let caller = &*context.caller;
        let offset = logs::append(&caller.hub, &caller.client, &log, None, content.into_bytes()?).await;
        Ok(Some(offset.map_err(|failure| caller.error(failure))?.into()))
    }

    /// Acknowledges the messages of `durableMessages` up to and including `sequence`. Returns false, and has no
    /// effect, if that subscription is not running on this gateway.
    fn acknowledge(context: &Context, name: String, sequence: Long) -> RootResult<bool> {
        let Caller { hub, client, .. } = &*context.caller;
        client.check_access(Right::Durable, &name)?;
        let sequence = unsigned("sequence", sequence)?;
        let Some(window) = hub.service::<DurableWindows>().get(client, &name) else { return Ok(Some(false)) };
        window.acknowledge(sequence);
        Ok(Some(true))
    }

    /// Deletes a durable subscription and its messages, and returns whether it existed.
    async fn delete_durable(context: &Context, name: String) -> RootResult<bool> {
        let caller @ Caller { hub, client, .. } = &*context.caller;
        hub.delete_durable(client, &name).await.map(Some).map_err(|failure| caller.error(failure))
    }
}

fn milliseconds(name: &str, value: Option<Long>) -> Result<Option<u64>, Failure> {
    value.map(|value| unsigned(name, value)).transpose()
}
