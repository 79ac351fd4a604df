//! A plugin that uses the whole SDK. `cargo xtask plugins` expects the same behaviour from it and from its
//! AssemblyScript counterpart.

use macula_plugin_sdk::{Message, Output, Result, export, log, node, settings, state};

export!(on_start, on_message, on_call, on_tick, on_validate);

fn on_start() -> Result {
    settings::get("refuse").map_or(Ok(()), |reason| Err(reason.into()))
}

/// Runs the action that the topic names.
fn on_message(message: &Message) -> Result {
    match message.topic() {
        "forward" => Output::copy_of(message).emit("out"),
        "amend" => Output::copy_of(message).payload(b"new").retain(false).header("added", "2").emit("out"),
        "describe" => Output::text(describe(message)).content_type("text/plain").retain(true).emit("out"),
        "clock" => Output::text(node::unix_time().as_millis().to_string()).emit("out"),
        "log" => {
            log::debug("one");
            log::info("two");
            log::warn("three");
            log::error("four");
        }
        "store" => store(message)?,
        _ => return Err("unknown action".into()),
    }
    Ok(())
}

fn describe(message: &Message) -> String {
    let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".into());
    format!(
        "header={} setting={} tag={} retained={} type={} sender={} node={}",
        or_dash(message.header("h")),
        or_dash(settings::get("s")),
        or_dash(node::tag("t")),
        message.is_retained(),
        or_dash(message.content_type()),
        message.sender(),
        node::name(),
    )
}

/// Stores the payload, then acts on it.
fn store(message: &Message) -> Result {
    state::set("value", message.payload());
    match message.text()? {
        "remove" => state::remove("value"),
        "fail" => return Err("failed on request".into()),
        "crash" => panic!("crashed on request"),
        _ => {}
    }
    Ok(())
}

fn on_call(call: &Message) -> Result<Output<'_>> {
    Output::text(call.topic()).emit("called");
    Ok(Output::bytes(call.payload()))
}

fn on_tick() -> Result {
    Output::bytes(state::get("value").unwrap_or_else(|| b"nothing".into())).emit("stored");
    Ok(())
}

fn on_validate(message: &Message) -> Result {
    if message.payload() == b"good" { Ok(()) } else { Err("not good".into()) }
}
