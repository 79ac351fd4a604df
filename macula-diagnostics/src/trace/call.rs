//! Tracing of a call.

use std::time::Instant;

use macula_dht::Directory;
use macula_proto::NodeId;
use macula_rpc::{CallError, CallRequest, Procedures as _};
use macula_transport::Transport;

use super::evaluate::{self, CallResult};
use super::query::{TargetKind, TraceTarget};
use super::reasons::Evidence;
use super::tracer::Tracer;
use super::{MeshView, Trace, TraceOptions, TraceService, TraceStage, TracedAnswer, TracedEntry};
use crate::text::count;

impl<T: Transport, D: Directory> TraceService<T, D> {
    /// Makes a call, bypassing the reply cache, and explains the result.
    pub async fn trace_call(
        &self,
        mesh: &dyn MeshView,
        request: CallRequest,
        options: TraceOptions,
    ) -> Trace {
        let target = TraceTarget {
            realm: request.realm.clone(),
            name: request.procedure.clone(),
            kind: TargetKind::Procedure,
        };
        let mut tracer = Tracer::new(self, mesh, target.clone(), options.is_dry_run);
        if let Err(refusal) = tracer.authorize() {
            return tracer.finish(evaluate::forbidden_locally(&target, &refusal), Vec::new(), None);
        }

        let providers = tracer.look_up_providers().await;
        let mut nodes = tracer.query_nodes(&providers).await;
        for node in &mut nodes {
            // Fall back to the directory for providers that did not report their entries.
            if node.answer != TracedAnswer::Told && providers.contains(&node.id) {
                node.entries = vec![TracedEntry::new(target.realm.clone(), target.name.to_string(), true)];
            }
        }
        evaluate::assign_causes(&target, None, &mut nodes);
        evaluate::mark_unresponsive(&mut nodes);

        let result = if options.is_dry_run { None } else { Some(tracer.call(request).await) };
        let evidence =
            Evidence { target: &target, mesh: &tracer.snapshot(), describe: &|id| tracer.describe(id) };
        let conclusion = evaluate::call(&evidence, &nodes, &providers, result.as_ref());
        tracer.finish(conclusion, nodes, result.map(|result| result.map(|(_, reply)| reply)))
    }
}

impl<T: Transport, D: Directory> Tracer<'_, T, D> {
    async fn look_up_providers(&mut self) -> Vec<NodeId> {
        let started = Instant::now();
        let TraceTarget { realm, name, .. } = self.target.clone();
        let found = self.service.rpc.providers(realm, name).await;
        let providers: Vec<NodeId> = found.iter().flatten().map(|provider| provider.contact.id).collect();
        let outcome = match found {
            Ok(_) if providers.is_empty() => Ok("the directory lists no provider".to_owned()),
            Ok(_) => Ok(format!("the directory lists {}", count(providers.len(), "provider", "providers"))),
            Err(error) => Err(format!("the directory lookup failed: {error}")),
        };
        self.record(TraceStage::Lookup, started, None, outcome);
        providers
    }

    async fn call(&mut self, request: CallRequest) -> CallResult {
        let started = Instant::now();
        let result = self.service.rpc.call_with_provider(request).await;
        let (node, outcome) = match &result {
            Ok((provider, reply)) => {
                (Some(*provider), Ok(format!("answered with {} bytes", reply.payload.len())))
            }
            Err(error) => (last_provider(error), Err(error.to_string())),
        };
        self.record(TraceStage::Call, started, node, outcome);
        result
    }
}

/// Returns the last provider that a failed call was sent to, if the error names it.
const fn last_provider(error: &CallError) -> Option<NodeId> {
    match error {
        CallError::Forbidden { provider, .. }
        | CallError::Lost { provider, .. }
        | CallError::Protocol { provider, .. } => Some(*provider),
        _ => None,
    }
}
