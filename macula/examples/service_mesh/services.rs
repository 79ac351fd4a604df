//! The prices, payments and shop services.

use std::error::Error;
use std::time::Duration;

use macula::payload::IntoPayload;
use macula::rpc::{RegisterOptions, Strategy};
use macula::{Call, CallRequest, Decode, HandlerError, Json, Node, Reply};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::instance::{self, Service};

pub(crate) const ORDER: &str = "shop.order";
const PRICE: &str = "prices.of";
const CHARGE: &str = "payments.charge";

/// Error code for an order that was definitely not charged and is safe to retry.
pub(crate) const NOT_CHARGED: u32 = 503;
/// Error code for an order that may have been charged and needs manual review.
pub(crate) const UNCLEAR: u32 = 504;

/// Timeouts for the steps of an order. Each is also capped by the caller's remaining deadline.
const PRICE_TIMEOUT: Duration = Duration::from_millis(500);
const CHARGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which callers may cache a price.
const PRICE_TTL: Duration = Duration::from_secs(1);

/// Simulated latencies of a price lookup and a bank transaction.
const PRICE_LATENCY: Duration = Duration::from_millis(2);
const CHARGE_LATENCY: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) id: String,
    pub(crate) item: String,
}

#[derive(Serialize, Deserialize)]
struct Charge {
    order: String,
    cents: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) cents: u64,
    /// Short id of the payments instance that made the charge.
    pub(crate) charged_by: String,
}

pub(crate) async fn prices(node: &Node) -> Result<(), Box<dyn Error>> {
    let options = RegisterOptions { cache_for: Some(PRICE_TTL), ..RegisterOptions::default() };
    let service = Service { name: "prices", procedure: PRICE, options };
    instance::run(node, service, |call: Call| async move {
        let item = call.text()?;
        tokio::time::sleep(PRICE_LATENCY).await;
        macula::reply(Json(item.len() as u64 * 100))
    })
    .await
}

pub(crate) async fn payments(node: &Node) -> Result<(), Box<dyn Error>> {
    // Simulate a bank with limited concurrency. Excess calls are rejected and go to another instance.
    let options = RegisterOptions { concurrency_max: 16, ..RegisterOptions::default() };
    let service = Service { name: "payments", procedure: CHARGE, options };
    let me = node.node_id().short().to_string();
    instance::run(node, service, move |call: Call| {
        let me = me.clone();
        async move {
            let Json(charge) = call.decode::<Json<Charge>>()?;
            // This stands in for the actual payment, which must happen at most once per order.
            println!("charged {}", charge.order);
            tokio::time::sleep(CHARGE_LATENCY).await;
            macula::reply(Json(me))
        }
    })
    .await
}

pub(crate) async fn shop(node: &Node) -> Result<(), Box<dyn Error>> {
    let service = Service { name: "shop", procedure: ORDER, options: RegisterOptions::default() };
    let shop = node.clone();
    instance::run(node, service, move |call: Call| {
        let shop = shop.clone();
        async move { order(&shop, call).await }
    })
    .await
}

async fn order(node: &Node, call: Call) -> Result<Reply, HandlerError> {
    let Json(order) = call.decode::<Json<Order>>()?;
    // A price lookup is idempotent, so the call fails over to another instance if one is lost.
    let lookup = request(node, PRICE, order.item)?.strategy(Strategy::Nearest).idempotent(true);
    let cents: u64 = call_service(node, lookup.timeout(PRICE_TIMEOUT.min(call.remaining()))).await?;
    // A charge is not idempotent. If it may have run, the call fails instead of being retried.
    let charge = request(node, CHARGE, Json(Charge { order: order.id, cents }))?;
    let charge = charge.strategy(Strategy::LeastLoaded).timeout(CHARGE_TIMEOUT.min(call.remaining()));
    let charged_by: String = call_service(node, charge).await?;
    macula::reply(Json(Receipt { cents, charged_by }))
}

pub(crate) fn request(
    node: &Node,
    procedure: &str,
    payload: impl IntoPayload,
) -> Result<CallRequest, macula::Error> {
    let (payload, content_type) = payload.into_payload()?;
    let request = CallRequest::new(procedure.parse()?).realm(node.realm());
    Ok(request.payload(payload).content_type(content_type))
}

/// Calls another service. Maps an error to [`UNCLEAR`] if a charge may have run, and to [`NOT_CHARGED`]
/// otherwise.
async fn call_service<A: DeserializeOwned>(node: &Node, request: CallRequest) -> Result<A, HandlerError> {
    let is_charge = request.procedure.as_str() == CHARGE;
    match node.call_with(request).await {
        Ok(reply) => Ok(reply.decode::<Json<A>>()?.0),
        Err(macula::Error::Call(error)) if is_charge && error.may_have_run() => {
            Err(HandlerError::new(error.to_string()).code(UNCLEAR))
        }
        Err(error) => Err(HandlerError::new(error.to_string()).code(NOT_CHARGED)),
    }
}
