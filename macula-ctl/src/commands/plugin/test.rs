//! `plugin test`: runs a module on sample input, without a node.

use macula::plugin::LogLine;
use macula::pubsub::Payload;
use macula::pubsub::spelling::{canonical, readable};
use macula_plugin::sandbox::{Environment, Fault, Guest, Handler, Input, Limits, Module, Outcome, Sender};
use macula_proto::sort::CollectTree as _;
use serde_json::{Value, json};

use super::logs::level_name;
use super::module_file;
use crate::cli::PluginTest;
use crate::commands::messages::input;
use crate::error::{CliError, Kind};
use crate::output::{self, one_line};

pub(super) fn test(args: &PluginTest) -> Result<(), CliError> {
    let inputs = inputs(args)?;
    let limits = Limits::default();
    let module = Module::compile(&module_file::read(&args.file)?, &limits).map_err(|fault| failed(&fault))?;
    let environment = Environment {
        settings: args.settings.iter().cloned().collect_tree(),
        node_name: "test".into(),
        tags: args.tags.iter().cloned().collect_tree(),
    };
    let mut guest = Guest::new(module, limits, environment);
    let mut first_fault = None;
    for (handler, input) in inputs {
        let result = guest.run(handler, input);
        print(handler, &result, &guest.take_log())?;
        first_fault = first_fault.or(result.err());
    }
    first_fault.map_or(Ok(()), |fault| Err(failed(&fault)))
}

fn inputs(args: &PluginTest) -> Result<Vec<(Handler, Input)>, CliError> {
    let mut inputs = Vec::new();
    if let Some(name) = args.topic.as_ref().or(args.call.as_ref()) {
        let topic = canonical(name).parse::<macula::Name>();
        let topic =
            topic.map_err(|error| CliError::usage(error.to_string(), "use a name such as `raw.kitchen`"))?;
        let (handler, sender) = match (args.call.is_some(), args.validate) {
            (true, _) => (Handler::Call, Sender::None),
            (false, true) => (Handler::Validate, Sender::User("test".into())),
            (false, false) => (Handler::Message, Sender::None),
        };
        let empty = args.payload.is_empty().then_some("");
        for text in args.payload.iter().map(String::as_str).chain(empty) {
            let mut payload = read_payload(text)?;
            for (name, value) in &args.header {
                payload = payload.header(name, value.clone());
            }
            let topic = Some(topic.clone());
            inputs
                .push((handler, Input { topic, payload, is_retained: args.retain, sender: sender.clone() }));
        }
    }
    inputs.extend(args.tick.then(|| (Handler::Tick, Input::default())));
    Ok(inputs)
}

/// Reads a payload as `publish` does.
fn read_payload(text: &str) -> Result<Payload, CliError> {
    let (bytes, content_type) = input(text)?.to_bytes().expect("the encoding was derived from the content");
    Ok(Payload::new(bytes).content_type(content_type))
}

fn print(handler: Handler, result: &Result<Outcome, Fault>, log: &[LogLine]) -> Result<(), CliError> {
    let text = |payload: &Payload| one_line(&String::from_utf8_lossy(&payload.bytes));
    let mut lines: Vec<_> =
        log.iter().map(|line| format!("{}: {}", level_name(line.level), line.text)).collect();
    let mut document = json!({ "handler": handler.export(), "log": log });
    match result {
        Ok(Outcome { outputs, reply, fuel, .. }) => {
            let mut documents = Vec::new();
            for output in outputs {
                let topic = readable(output.topic.as_str());
                let note = if output.retain { "  (retained)" } else { "" };
                lines.push(format!("{topic}  {}{note}", text(&output.payload)));
                let mut message = to_json(&output.payload);
                message["topic"] = json!(topic);
                message["retain"] = json!(output.retain);
                documents.push(message);
            }
            lines.extend(reply.iter().map(|reply| format!("reply: {}", text(reply))));
            lines.push(format!("`{}` succeeded with {fuel} units of fuel", handler.export()));
            document["outputs"] = json!(documents);
            document["reply"] = json!(reply.as_ref().map(to_json));
            document["fuel"] = json!(fuel);
        }
        Err(fault) => {
            lines.push(format!("`{}` failed: {fault}", handler.export()));
            document["error"] = json!({ "kind": fault.kind(), "message": fault.to_string() });
        }
    }
    if !output::is_human_readable() {
        return output::line(&document);
    }
    lines.iter().try_for_each(|line| output::print(&one_line(line)))
}

fn to_json(payload: &Payload) -> Value {
    let headers: Vec<_> =
        payload.headers.iter().map(|(name, value)| (name, String::from_utf8_lossy(value))).collect();
    let mut document = json!({ "content_type": &*payload.content_type, "headers": headers });
    match str::from_utf8(&payload.bytes) {
        Ok(text) => document["text"] = json!(text),
        Err(_) => document["base64"] = json!(data_encoding::BASE64.encode(&payload.bytes)),
    }
    document
}

fn failed(fault: &Fault) -> CliError {
    CliError::Local { kind: Kind::PluginFailed, message: format!("the plugin failed: {fault}"), hint: None }
}
