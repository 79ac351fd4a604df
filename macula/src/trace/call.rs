//! Follows a call.

use std::time::Instant;

use macula_proto::NodeId;
use macula_rpc::{CallError, CallRequest, Procedures as _, Reply};

use super::exchange::{Question, TracedKind};
use super::inquiry::{Inquiry, by_directory};
use super::judge::{self, Evidence};
use super::{Trace, TraceOptions, TraceStage, TracedAnswer};
use crate::{Error, Node};

pub(super) async fn follow(node: Node, request: CallRequest, options: TraceOptions) -> Result<Trace, Error> {
    let request = node.with_defaults(request);
    node.inner.presence.arrived_at_best(request.timeout.unwrap_or(options.within)).await;
    let realm = request.realm.clone();
    let name = request.procedure.clone();
    let mut inquiry = Inquiry::new(node, Question { realm, name, of: TracedKind::Procedure });
    if let Err(refusal) = inquiry.is_allowed() {
        let verdict = judge::refused(&inquiry.question, &refusal);
        return Ok(inquiry.end(verdict, Vec::new(), options.is_dry_run, None));
    }
    let providers = look_up(&mut inquiry).await;
    let mut nodes = inquiry.ask(&providers).await;
    for node in
        nodes.iter_mut().filter(|node| node.answer != TracedAnswer::Told && providers.contains(&node.id))
    {
        node.entries = vec![by_directory(&inquiry.question, inquiry.question.name.to_string())];
    }
    judge::mark(&inquiry.question, None, &mut nodes);
    judge::mark_silent(&mut nodes);
    let called = match options.is_dry_run {
        true => None,
        false => Some(call(&mut inquiry, request).await),
    };
    let around = inquiry.around();
    let name_of = |id: &NodeId| inquiry.name_of(id);
    let evidence = Evidence { question: &inquiry.question, around: &around, name_of: &name_of };
    let verdict = judge::call(&evidence, &nodes, &providers, called.as_ref());
    Ok(inquiry.end(verdict, nodes, options.is_dry_run, called.map(|called| called.map(|(_, reply)| reply))))
}

/// Who offers the procedure, as the directory says.
async fn look_up(inquiry: &mut Inquiry) -> Vec<NodeId> {
    let began = Instant::now();
    let Question { realm, name, .. } = inquiry.question.clone();
    let found = inquiry.node.inner.core.rpc.clone().providers(realm, name).await;
    let providers: Vec<NodeId> = found.iter().flatten().map(|provider| provider.contact.id).collect();
    let outcome = match found {
        Ok(_) if providers.is_empty() => Ok("the directory names no provider".to_owned()),
        Ok(_) if providers.len() == 1 => Ok("the directory names 1 provider".to_owned()),
        Ok(_) => Ok(format!("the directory names {} providers", providers.len())),
        Err(error) => Err(format!("the directory could not be asked: {error}")),
    };
    inquiry.step(TraceStage::Lookup, began, None, outcome);
    providers
}

async fn call(inquiry: &mut Inquiry, request: CallRequest) -> Result<(NodeId, Reply), CallError> {
    let began = Instant::now();
    let called = inquiry.node.inner.core.rpc.clone().call_followed(request).await;
    let (node, outcome) = match &called {
        Ok((provider, reply)) => {
            (Some(*provider), Ok(format!("answered with {} bytes", reply.payload.len())))
        }
        Err(error) => (judge::provider_of(error), Err(error.to_string())),
    };
    inquiry.step(TraceStage::Call, began, node, outcome);
    called
}
