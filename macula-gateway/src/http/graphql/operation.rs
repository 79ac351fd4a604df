//! Checks an operation against the limits, and executes it.

use std::collections::{HashMap, HashSet};

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use juniper::{OperationType, Value, Variables};
use macula_http::Failure;
use macula_proto::erase::Opaque;
use serde::Serialize;

use super::budget::{Budget, too_large};
use super::context::{Caller, Context};
use super::cost::{Cost, RootField};
use super::document;
use super::errors::Errors;
use super::params::{Params, VariableConverter};
use super::scalars::Scalar;
use super::schema::{Reads, SCHEMA};

/// Maximum number of top-level fields in an operation.
const ROOT_FIELDS_MAX: usize = 20;

/// Size limit of a response, unless `pubsub.payload_bytes_max` needs a higher one.
const RESPONSE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Minimum ratio of the response limit to the payload limit. JSON escaping can expand a payload sixfold.
const RESPONSE_PER_PAYLOAD: usize = 8;

/// An operation that is within the limits. It is validated against the schema when it runs.
pub(in crate::http) struct Operation {
    params: Params,
    variables: Variables<Scalar>,
    operation_type: OperationType,
    root_fields: Vec<RootField>,
    request_bytes: usize,
    context: Context,
}

#[derive(Serialize)]
struct Response {
    data: Value<Scalar>,
    #[serde(skip_serializing_if = "Option::is_none")]
    errors: Option<Errors>,
}

impl Operation {
    /// Parses the request and checks its cost.
    pub(in crate::http) fn new(caller: Caller, params: Params) -> Result<Self, Errors> {
        let document = document::parse(&params.query)?;
        let operation = document::select(&document, params.operation_name.as_deref())?;
        let operation_type = operation.operation_type;

        let mut variables = Variables::new();
        let mut variable_bytes = HashMap::new();
        let mut converter = VariableConverter::default();
        for (name, definition) in operation.variables_definition.iter().flat_map(|all| all.item.iter()) {
            let name = name.item;
            let Some(json) = params.variable(name) else {
                let span = definition.default_value.as_ref().map(|default| default.span);
                variable_bytes.insert(name, span.map_or(0, |span| span.end.index() - span.start.index()));
                continue;
            };
            // Convert a variable only once, even if an invalid document declares it repeatedly.
            if variable_bytes.insert(name, json.get().len()).is_none() {
                let type_name = definition.var_type.item.innermost_name();
                let value = converter
                    .convert(type_name, definition.default_value.is_some(), json)
                    .map_err(|why| Failure::invalid(format!("invalid variable `${name}`: {why}")))?;
                variables.insert(name.to_owned(), value);
            }
        }

        let cost = Cost::of(&document, &operation.selection_set, &variable_bytes)?;
        let request_bytes_max = caller.hub.node.operator().config().pubsub.payload_bytes_max;
        let response_bytes_max = RESPONSE_BYTES_MAX.max(RESPONSE_PER_PAYLOAD * request_bytes_max);
        check_root_fields(operation_type, &cost.root_fields)?;
        if cost.request_bytes > request_bytes_max {
            let why = format!(
                "with its variables and fragments expanded, the request exceeds the limit of {request_bytes_max} bytes \
                 (`pubsub.payload_bytes_max`)"
            );
            return Err(Failure::invalid(why).into());
        }
        if cost.introspection_bytes > RESPONSE_BYTES_MAX {
            let hint = Some("nest fewer lists in the introspection query");
            return Err(too_large(RESPONSE_BYTES_MAX).hint(hint).into());
        }

        let Cost { root_fields, request_bytes, object_bytes, .. } = cost;
        let context = Context {
            caller: Opaque::new(caller),
            budget: Budget::new(response_bytes_max, object_bytes),
            reads: Reads::default(),
        };
        Ok(Self { params, variables, operation_type, root_fields, request_bytes, context })
    }

    pub(super) fn is_mutation(&self) -> bool {
        self.operation_type == OperationType::Mutation
    }

    pub(in crate::http) fn is_subscription(&self) -> bool {
        self.operation_type == OperationType::Subscription
    }

    /// Returns whether to cancel the operation when the client leaves. As in the other protocols, writes complete
    /// and calls are cancelled.
    pub(in crate::http) fn is_cancellable(&self) -> bool {
        !self.is_mutation() || self.root_fields.iter().all(|field| field.name == "call")
    }

    /// Returns the sizes of the requests to charge to the rate limit, in addition to the `received_bytes` that the
    /// transport has charged as one request. In total, each top-level field counts as a request.
    pub(in crate::http) fn surcharges(&self, received_bytes: usize) -> impl Iterator<Item = usize> + use<> {
        let expansion_bytes = self.request_bytes.saturating_sub(received_bytes);
        let requests = self.root_fields.len().saturating_sub(1).max(usize::from(expansion_bytes > 0));
        (0..requests).map(move |_| expansion_bytes.div_ceil(requests))
    }

    /// Runs a query or mutation, and returns the encoded response. Fails only if nothing was executed.
    pub(in crate::http) async fn execute(&self) -> Result<String, Errors> {
        let name = self.params.operation_name.as_deref();
        let (data, errors) =
            juniper::execute(&self.params.query, name, &SCHEMA, &self.variables, &self.context).await?;
        let response = match self.context.budget.finish() {
            Ok(()) => Response {
                data,
                errors: Some(Errors::of_fields(&errors)).filter(|errors| !errors.is_empty()),
            },
            Err(failure) if self.is_mutation() => {
                let failure = failure.hint(Some("the mutation was executed: select fewer fields next time"));
                Response { data: Value::Null, errors: Some(failure.into()) }
            }
            Err(failure) => Response { data: Value::Null, errors: Some(failure.into()) },
        };
        Ok(response.encode())
    }

    /// Starts a subscription, and returns its encoded events. The caller must stop at the first error.
    pub(in crate::http) async fn subscribe(&self) -> Result<BoxStream<'_, Result<String, Errors>>, Errors> {
        let name = self.params.operation_name.as_deref();
        let (streams, errors) =
            juniper::resolve_into_stream(&self.params.query, name, &SCHEMA, &self.variables, &self.context)
                .await?;
        if !errors.is_empty() {
            return Err(Errors::of_fields(&errors));
        }
        let field = if let Value::Object(fields) = streams { fields.into_iter().next() } else { None };
        let Some((key, Value::Scalar(values))) = field else {
            return Err(Failure::invalid("the subscription's only field is skipped").into());
        };
        let events = values.map(move |value| {
            let value = value.map_err(|errors| Errors::of_fields(&errors))?;
            self.context.budget.finish()?;
            let data = Value::Object([(key.as_str(), value)].into_iter().collect());
            Ok(Response { data, errors: None }.encode())
        });
        Ok(events.boxed())
    }
}

impl Response {
    fn encode(&self) -> String {
        serde_json::to_string(self).expect("all map keys are strings")
    }
}

fn check_root_fields(operation_type: OperationType, fields: &[RootField]) -> Result<(), Failure> {
    if fields.len() > ROOT_FIELDS_MAX {
        let why = format!("the operation exceeds the limit of {ROOT_FIELDS_MAX} top-level fields");
        return Err(Failure::invalid(why).hint(Some("split it into several requests")));
    }
    match (operation_type, fields) {
        (OperationType::Query, _) => Ok(()),
        // The specification merges fields with the same key, but juniper would execute each of them.
        (OperationType::Mutation, _) => {
            let mut keys = HashSet::new();
            let Some(repeated) =
                fields.iter().find(|field| field.name != "__typename" && !keys.insert(&field.key))
            else {
                return Ok(());
            };
            Err(Failure::invalid(format!("the mutation selects `{}` more than once", repeated.key))
                .hint(Some("merge the selections, or give each its own alias")))
        }
        // juniper panics if a subscription's field fails inside a fragment.
        (OperationType::Subscription, [field]) if !field.is_in_fragment && !field.name.starts_with("__") => {
            Ok(())
        }
        (OperationType::Subscription, _) => Err(Failure::invalid(
            "a subscription must select exactly one top-level field, outside any fragment",
        )),
    }
}
