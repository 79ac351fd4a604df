//! Code shared by all service instances: registration, health reporting and operator commands.

use std::error::Error;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use macula::rpc::RegisterOptions;
use macula::{Call, HandlerError, Json, Node, Registration, Reply};
use serde::{Deserialize, Serialize};

use crate::typed::stdin_lines;

/// Procedure that reports an instance's health.
pub(crate) const HEALTH: &str = "mesh.health";

const HELP: &str = "slow MS · drain · resume · metrics · quit";

/// The health report of an instance.
#[derive(Serialize, Deserialize)]
pub(crate) struct Health {
    pub(crate) service: String,
    /// Whether the instance has stopped accepting new calls.
    pub(crate) draining: bool,
    pub(crate) served: u64,
    pub(crate) failed: u64,
    pub(crate) running: u32,
}

/// A service's name, procedure and registration options.
pub(crate) struct Service {
    pub(crate) name: &'static str,
    pub(crate) procedure: &'static str,
    pub(crate) options: RegisterOptions,
}

#[derive(Default)]
struct State {
    draining: AtomicBool,
    served: AtomicU64,
    failed: AtomicU64,
    /// Artificial delay added to each call.
    slow_ms: AtomicU64,
}

/// Serves calls with `handle` and runs operator commands from stdin, until `quit` or the end of input.
pub(crate) async fn run<H, W>(node: &Node, service: Service, handle: H) -> Result<(), Box<dyn Error>>
where
    H: Fn(Call) -> W + Clone + Send + Sync + 'static,
    W: Future<Output = Result<Reply, HandlerError>> + Send + 'static,
{
    let state = Arc::new(State::default());
    let _health = register_health(node, &service, &state).await?;
    let mut registration = Some(register_service(node, &service, &state, &handle).await?);
    println!("ready: {HELP}");
    let mut input = stdin_lines();
    while let Some(line) = input.recv().await {
        match line.trim().split_once(' ').unwrap_or((line.trim(), "")) {
            ("slow", millis) => state.slow_ms.store(millis.parse()?, Ordering::Relaxed),
            ("drain", _) => {
                // Callers with a stale provider list are rejected and fail over to another instance.
                state.draining.store(true, Ordering::Relaxed);
                if let Some(registration) = registration.take() {
                    node.unregister(registration).await?;
                }
                println!("draining");
            }
            ("resume", _) => {
                if registration.is_none() {
                    registration = Some(register_service(node, &service, &state, &handle).await?);
                }
                state.draining.store(false, Ordering::Relaxed);
                println!("resumed");
            }
            ("metrics", _) => {
                let metrics = node.operator().metrics();
                metrics
                    .lines()
                    .filter(|line| line.starts_with("macula_rpc"))
                    .for_each(|line| println!("{line}"));
            }
            ("quit", _) => break,
            _ => println!("{HELP}"),
        }
    }
    Ok(())
}

/// Registers the service's procedure, wrapping `handle` to add the delay and count outcomes.
async fn register_service<H, W>(
    node: &Node,
    service: &Service,
    state: &Arc<State>,
    handle: &H,
) -> Result<Registration, macula::Error>
where
    H: Fn(Call) -> W + Clone + Send + Sync + 'static,
    W: Future<Output = Result<Reply, HandlerError>> + Send + 'static,
{
    let state = state.clone();
    let handle = handle.clone();
    let counted = move |call: Call| {
        let state = state.clone();
        let work = handle(call);
        async move {
            let slow = Duration::from_millis(state.slow_ms.load(Ordering::Relaxed));
            tokio::time::sleep(slow).await;
            let outcome = work.await;
            let count = if outcome.is_ok() { &state.served } else { &state.failed };
            count.fetch_add(1, Ordering::Relaxed);
            outcome
        }
    };
    node.register_in(node.realm(), service.procedure, service.options.clone(), counted).await
}

async fn register_health(
    node: &Node,
    service: &Service,
    state: &Arc<State>,
) -> Result<Registration, macula::Error> {
    let name = service.name;
    let procedure = service.procedure;
    let state = state.clone();
    let provider = node.clone();
    let answer = move |_: Call| {
        let running =
            provider.operator().registrations().into_iter().find(|info| info.procedure.as_str() == procedure);
        let health = Health {
            service: name.into(),
            draining: state.draining.load(Ordering::Relaxed),
            served: state.served.load(Ordering::Relaxed),
            failed: state.failed.load(Ordering::Relaxed),
            running: running.map_or(0, |info| info.in_flight),
        };
        async move { macula::reply(Json(health)) }
    };
    let options = RegisterOptions { description: name.into(), ..RegisterOptions::default() };
    node.register_in(node.realm(), HEALTH, options, answer).await
}
