//! The commands for shared state, logs, leases and streams.

use std::sync::Arc;

use bytes::Bytes;
use macula::coordination::FencingToken;
use macula_gateway_core::client::Client;
use macula_gateway_core::hub::Hub;
use macula_http::answer::millis;
use macula_http::state::StateLocation;
use macula_http::{ErrorCode, Failure, Whole};
use serde::Serialize;
use serde_json::json;

use super::command::Command;
use super::handles::Handles;
use super::leases::{ClientLease, LeaseRequest};
use super::streams::{ClientStream, Json, StreamRequest, to_json};
use crate::http::logs::{self, ReadOptions};
use crate::http::state::{ChangeOptions, Lookup, delete_for};

/// A parsed command.
pub(super) enum PlatformRequest {
    GetState(StateLocation),
    ChangeState { name: String, path: Vec<String>, value: Bytes, options: ChangeOptions },
    DeleteState(StateLocation),
    Append { name: String, token: Option<FencingToken>, entry: Bytes },
    ReadLog { name: String, options: ReadOptions },
    Acquire(LeaseRequest),
    Renew(u32),
    Release(u32),
    Open(StreamRequest),
    Next(u32),
}

/// One connection's leases and streams. Cheap to clone.
#[derive(Clone)]
pub(super) struct Platform {
    hub: Arc<Hub>,
    client: Arc<Client>,
    leases: Handles<Arc<ClientLease>>,
    streams: Handles<Arc<ClientStream>>,
}

#[derive(Serialize)]
struct Batch {
    items: Vec<Json>,
}

impl PlatformRequest {
    /// Returns `None` for an unknown command.
    pub(super) fn read(mut command: Command<'_>) -> Result<Option<Self>, Failure> {
        let request = match &*command.what {
            "get_state" => Self::GetState(command.location()?),
            "change_state" => {
                let name = command.take("name")?;
                let path = command.take_or_default("path")?;
                return Ok(Some(Self::ChangeState {
                    name,
                    path,
                    value: command.bytes()?,
                    options: command.rest()?,
                }));
            }
            "delete_state" => Self::DeleteState(command.location()?),
            "append" => {
                let token: Option<String> = command.take_or_default("token")?;
                let token = token.map(|token| token.parse()).transpose().map_err(Failure::invalid)?;
                Self::Append { name: command.take("name")?, token, entry: command.bytes()? }
            }
            "read_log" => {
                return Ok(Some(Self::ReadLog { name: command.take("name")?, options: command.rest()? }));
            }
            "lock" | "campaign" => return Ok(Some(Self::Acquire(LeaseRequest::read(command)?))),
            "renew" => Self::Renew(handle(command.take("lease")?)?),
            "release" => Self::Release(handle(command.take("lease")?)?),
            "watch_state" | "observe" | "tail_log" | "call_stream" | "subscribe_filtered" => {
                return Ok(Some(Self::Open(StreamRequest::read(command)?)));
            }
            "next" => Self::Next(handle(command.take("stream")?)?),
            _ => return Ok(None),
        };
        command.finish()?;
        Ok(Some(request))
    }
}

fn handle(Whole(id): Whole) -> Result<u32, Failure> {
    id.try_into().map_err(|_| Failure::invalid(format!("{id} is not the id of a request")))
}

impl Platform {
    pub(super) fn new(hub: Arc<Hub>, client: Arc<Client>) -> Self {
        Self { hub, client, leases: Handles::new("lease"), streams: Handles::new("stream") }
    }

    /// Carries out request `id`, and returns its response.
    pub(super) async fn execute(self, id: u32, request: PlatformRequest) -> Result<Json, Failure> {
        let Self { hub, client, leases, streams } = &self;
        let response = match request {
            PlatformRequest::GetState(location) => match Lookup::read_for(hub, client, location).await? {
                Lookup::Found(snapshot) => {
                    json!({ "object": snapshot.object, "complete": snapshot.is_complete })
                }
                lookup => json!({ "object": null, "complete": matches!(lookup, Lookup::Absent) }),
            },
            PlatformRequest::ChangeState { name, path, value, options } => {
                json!(options.apply(hub, client, name, path, value).await?)
            }
            PlatformRequest::DeleteState(location) => match delete_for(hub, client, &location).await {
                Err(failure) if failure.code() != ErrorCode::NotFound => return Err(failure),
                deleted => json!({ "was_there": deleted.is_ok() }),
            },
            PlatformRequest::Append { name, token, entry } => {
                json!({ "offset": logs::append(hub, client, &name, token, entry).await? })
            }
            PlatformRequest::ReadLog { name, options } => {
                return Ok(to_json(&options.page(hub, client, &name).await?));
            }
            PlatformRequest::Acquire(request) => {
                let granted = leases.open(id, request.acquire(hub, client)).await?;
                json!({ "token": granted.lease.token().to_string() })
            }
            PlatformRequest::Renew(lease) => {
                json!({ "valid_ms": millis(leases.get(lease)?.renew(client).await?) })
            }
            PlatformRequest::Release(lease) => {
                if let Some(granted) = leases.remove(lease) {
                    granted.release().await?;
                }
                json!({})
            }
            PlatformRequest::Open(request) => {
                streams.open(id, request.open(hub, client)).await?;
                json!({})
            }
            PlatformRequest::Next(stream) => {
                let items = streams.get(stream)?.next(hub, client).await;
                if items.as_ref().map_or(true, Vec::is_empty) {
                    streams.remove(stream);
                }
                return Ok(to_json(&Batch { items: items? }));
            }
        };
        Ok(to_json(&response))
    }

    /// Closes the stream that request `id` has opened, or lets its lease expire.
    pub(super) fn cancel(&self, id: u32) {
        self.leases.remove(id);
        if let Some(stream) = self.streams.remove(id) {
            stream.close();
        }
    }
}
