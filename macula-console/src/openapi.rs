//! The OpenAPI document of the admin API.

use std::sync::OnceLock;

use macula::authorization::AdminLevel;
use macula_http::openapi::{About, description as described};
use serde_json::{Value, json};

use crate::answer::{Document, json as document};
use crate::caller::Access;
use crate::request::Request;
use crate::routes::sections;

/// Cached because the document is the same for all nodes, and its route needs no authentication.
static DESCRIPTION: OnceLock<Value> = OnceLock::new();

pub(crate) async fn page(_: Request) -> Document<&'static Value> {
    document(DESCRIPTION.get_or_init(description))
}

fn description() -> Value {
    let token = json!({ "type": "http", "scheme": "bearer", "description": "A token from `macula_ctl token create`." });
    let certificate = json!({ "type": "mutualTLS", "description": "The certificate of a mesh node." });
    let session = json!({
        "type": "apiKey", "in": "cookie", "name": "macula-ID",
        "description": "The cookie set by `POST /v1/session`. ID is the short form of the node id.",
    });
    let about = About {
        title: "Macula admin API",
        description: "Administers one node of a Macula mesh. An operator reaches the same routes of another node under \
                      `/v1/remote/ID`, where ID is its full node id.",
        security: &[("token", token), ("certificate", certificate), ("session", session)],
        users: |access: &Access| access.level.map(AdminLevel::word),
    };
    described(&about, &sections())
}

#[cfg(test)]
#[path = "openapi_test.rs"]
mod tests;
