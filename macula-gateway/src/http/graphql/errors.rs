//! Conversion of failures to the `errors` of a GraphQL response.

use juniper::{ExecutionError, FieldError, GraphQLError, IntoFieldError, Value as GraphQlValue};
use macula_http::{ErrorInfo, Failure};
use serde::Serialize;
use serde_json::{Value, json};

use super::scalars::Scalar;

/// Maximum number of errors in a response.
const ERRORS_MAX: usize = 20;

/// Maximum length of a message. juniper quotes invalid values in full.
const MESSAGE_CHARS_MAX: usize = 2_000;

/// Parameters that the shared handlers name in their errors, and the corresponding GraphQL arguments.
const ARGUMENT_NAMES: [(&str, &str); 4] = [
    ("`for_ms`", "`forMs`"),
    ("`timeout_ms`", "`timeoutMs`"),
    ("`change=set`", "`change: SET`"),
    ("--kind", "`kind`"),
];

/// The `errors` of a response.
#[derive(Debug, Serialize)]
pub(in crate::http) struct Errors(Vec<Value>);

/// The failure of a resolver.
#[derive(Clone, Debug)]
pub(super) struct ResolverError(ErrorInfo);

impl Errors {
    /// Converts errors of resolvers.
    pub(super) fn of_fields(errors: &[ExecutionError<Scalar>]) -> Self {
        Self::bounded(errors.iter().map(|error| json!(error)))
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes a response without `data`.
    pub(super) fn into_response(self) -> String {
        json!({ "errors": self }).to_string()
    }

    /// Limits the number and size of errors, and gives juniper's own errors a code.
    fn bounded(errors: impl IntoIterator<Item = Value>) -> Self {
        let normalize = |mut error: Value| {
            if let Value::String(message) = &mut error["message"]
                && let Some((end, _)) = message.char_indices().nth(MESSAGE_CHARS_MAX)
            {
                message.replace_range(end.., "…");
            }
            if error["extensions"].is_null() {
                error["extensions"] = json!({ "code": "invalid" });
            }
            error
        };
        Self(errors.into_iter().take(ERRORS_MAX).map(normalize).collect())
    }
}

impl From<GraphQLError> for Errors {
    fn from(error: GraphQLError) -> Self {
        match error {
            GraphQLError::ValidationError(errors) => Self::bounded(errors.iter().map(|error| json!(error))),
            // These serialize as a list with one error.
            other => Self::bounded([json!(other)[0].take()]),
        }
    }
}

impl From<Failure> for Errors {
    fn from(failure: Failure) -> Self {
        let error = ResolverError::from(failure).into_field_error();
        Self::bounded([json!({ "message": error.message(), "extensions": error.extensions() })])
    }
}

impl<E: Into<Failure>> From<E> for ResolverError {
    fn from(error: E) -> Self {
        Self(error.into().into_info())
    }
}

impl IntoFieldError<Scalar> for ResolverError {
    fn into_field_error(self) -> FieldError<Scalar> {
        let ErrorInfo { code, message, hint, call, may_have_run } = self.0;
        // The text of a procedure's handler is passed on unchanged.
        let message = if call.is_some() { message } else { with_argument_names(message) };
        let extensions = [
            ("code", json!(code).as_str().map(|code| Scalar::String(code.to_owned()))),
            ("hint", hint.map(with_argument_names).map(Scalar::String)),
            ("call", call.map(Scalar::String)),
            ("mayHaveRun", may_have_run.map(Scalar::Boolean)),
        ];
        let present = |(key, value): (_, Option<Scalar>)| Some((key, GraphQlValue::Scalar(value?)));
        FieldError::new(message, GraphQlValue::Object(extensions.into_iter().filter_map(present).collect()))
    }
}

fn with_argument_names(text: String) -> String {
    ARGUMENT_NAMES.iter().fold(text, |text, (parameter, argument)| text.replace(parameter, argument))
}
