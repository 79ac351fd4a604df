//! The host functions of ABI version 1. See docs/reference/plugin-abi.md.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use macula::Name;
use macula::plugin::LogLevel;
use macula::pubsub::spelling::{canonical, readable};
use macula::pubsub::{Headers, MESSAGE_ID, Payload};
use wasmi::{Caller, Linker};

use super::context::{Context, GuestMemory, Invocation, host_call};
use super::log::{printable, unix_time};
use super::{Fault, GuestState, Output, PATH_HEADER, Sender, is_reserved};

pub(super) const MODULE: &str = "macula";

pub(super) const FUNCTIONS: [&str; 10] =
    ["read", "get", "set", "put", "remove", "copy_input", "emit", "fail", "log", "now"];

/// Maximum total size of a handler's outputs, unless a single payload may be larger.
const OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Maximum length of a topic, a content type or a header. Their real limits are lower, and are checked later.
const TEXT_BYTES_MAX: usize = 16 << 10;

mod field {
    pub(super) const TOPIC: u32 = 0;
    pub(super) const PAYLOAD: u32 = 1;
    pub(super) const CONTENT_TYPE: u32 = 2;
    pub(super) const RETAIN: u32 = 3;
    pub(super) const SENDER: u32 = 4;
    pub(super) const NODE: u32 = 5;
    pub(super) const TIME: u32 = 6;
    pub(super) const TIME_UNCERTAIN: u32 = 7;
}

mod table {
    pub(super) const HEADERS: u32 = 0;
    pub(super) const SETTINGS: u32 = 1;
    pub(super) const STATE: u32 = 2;
    pub(super) const TAGS: u32 = 3;
}

/// A range of the guest's memory.
#[derive(Clone, Copy)]
struct Buffer {
    ptr: u32,
    len: u32,
}

pub(super) fn define(linker: &mut Linker<Context>) -> Result<(), wasmi::Error> {
    type Guest<'a> = Caller<'a, Context>;
    linker.func_wrap(MODULE, "read", |guest: Guest<'_>, field: u32, ptr: u32, len: u32| {
        host_call(guest, |context, memory| read(context, memory, field, Buffer { ptr, len }))
    })?;
    linker.func_wrap(
        MODULE,
        "get",
        |guest: Guest<'_>, table: u32, key: u32, key_len: u32, ptr: u32, len: u32| {
            let key = Buffer { ptr: key, len: key_len };
            host_call(guest, |context, memory| get(context, memory, table, key, Buffer { ptr, len }))
        },
    )?;
    linker.func_wrap(MODULE, "set", |guest: Guest<'_>, field: u32, ptr: u32, len: u32| {
        host_call(guest, |context, memory| set(context, memory, field, Buffer { ptr, len }))
    })?;
    linker.func_wrap(
        MODULE,
        "put",
        |guest: Guest<'_>, table: u32, key: u32, key_len: u32, ptr: u32, len: u32| {
            let key = Buffer { ptr: key, len: key_len };
            host_call(guest, |context, memory| put(context, memory, table, key, Buffer { ptr, len }))
        },
    )?;
    linker.func_wrap(MODULE, "remove", |guest: Guest<'_>, key: u32, len: u32| {
        host_call(guest, |context, memory| {
            check_effects(&context.invocation)?;
            context.state.remove(memory.read(key, len)?);
            Ok(())
        })
    })?;
    linker.func_wrap(MODULE, "copy_input", |guest: Guest<'_>| {
        host_call(guest, |context, memory| {
            copy_input(&mut context.invocation, memory);
            Ok(())
        })
    })?;
    linker.func_wrap(MODULE, "emit", |guest: Guest<'_>| host_call(guest, |context, _| emit(context)))?;
    linker.func_wrap(MODULE, "fail", |guest: Guest<'_>, ptr: u32, len: u32| {
        host_call(guest, |context, memory| {
            context.invocation.error = Some(printable(memory.read(ptr, len)?));
            Ok(())
        })
    })?;
    linker.func_wrap(MODULE, "log", |guest: Guest<'_>, level: u32, ptr: u32, len: u32| {
        host_call(guest, |context, memory| {
            let levels = [LogLevel::Debug, LogLevel::Info, LogLevel::Warning, LogLevel::Error];
            let level = levels.get(level as usize).copied().unwrap_or(LogLevel::Error);
            context.log.push(level, memory.read(ptr, len)?);
            Ok(())
        })
    })?;
    linker.func_wrap(MODULE, "now", |guest: Guest<'_>| {
        host_call(guest, |_, _| Ok(unix_time().as_millis() as u64))
    })?;
    Ok(())
}

fn read(context: &Context, memory: &mut GuestMemory<'_>, field: u32, target: Buffer) -> Result<i32, Fault> {
    let Invocation { input, time, .. } = &context.invocation;
    let text: Cow<'_, str> = match field {
        field::PAYLOAD => return copy_out(memory, &input.payload.bytes, target),
        field::TOPIC => input.topic.as_ref().map(|topic| readable(topic.as_str())).unwrap_or_default(),
        field::CONTENT_TYPE => Cow::Borrowed(&input.payload.content_type),
        field::RETAIN => Cow::Borrowed(if input.is_retained { "\u{1}" } else { "" }),
        field::SENDER => match &input.sender {
            Sender::None => Cow::Borrowed(""),
            Sender::Node(id) => Cow::Owned(id.to_string()),
            Sender::User(user) => Cow::Borrowed(user),
        },
        field::NODE => Cow::Borrowed(&context.environment.node_name),
        field::TIME => time.map(|time| time.at.0.to_string().into()).unwrap_or_default(),
        field::TIME_UNCERTAIN => {
            Cow::Borrowed(if time.is_some_and(|time| time.is_uncertain) { "\u{1}" } else { "" })
        }
        _ => return Err(Fault::Trap(format!("`read` has no field {field}"))),
    };
    memory.charge(text.len());
    copy_out(memory, text.as_bytes(), target)
}

fn get(
    context: &Context,
    memory: &mut GuestMemory<'_>,
    table: u32,
    key: Buffer,
    target: Buffer,
) -> Result<i32, Fault> {
    fn lookup<'a>(table: &'a BTreeMap<String, String>, key: &[u8]) -> Option<&'a [u8]> {
        table.get(str::from_utf8(key).ok()?).map(String::as_bytes)
    }
    let key = memory.read(key.ptr, key.len)?;
    let value = match table {
        table::HEADERS => {
            let mut headers = context.invocation.input.payload.headers.iter();
            headers.find(|(name, _)| name.as_bytes() == key).map(|(_, value)| value.as_ref())
        }
        table::SETTINGS => lookup(&context.environment.settings, key),
        table::STATE => context.state.get(key),
        table::TAGS => lookup(&context.environment.tags, key),
        _ => return Err(Fault::Trap(format!("`get` has no table {table}"))),
    };
    value.map_or(Ok(-1), |value| copy_out(memory, value, target))
}

/// Copies `value` to the guest if it fits, and returns its length.
fn copy_out(memory: &mut GuestMemory<'_>, value: &[u8], target: Buffer) -> Result<i32, Fault> {
    if !value.is_empty() && value.len() <= target.len as usize {
        memory.write(target.ptr, value)?;
    }
    Ok(value.len() as i32)
}

fn set(context: &mut Context, memory: &mut GuestMemory<'_>, field: u32, value: Buffer) -> Result<(), Fault> {
    let value = memory.read(value.ptr, value.len)?;
    let next = &mut context.invocation.next;
    match field {
        field::TOPIC => {
            if context.last_topic.as_ref().is_none_or(|last| last.as_str().as_bytes() != value) {
                context.last_topic = Some(parse_topic(value)?);
            }
            next.topic.clone_from(&context.last_topic);
        }
        field::PAYLOAD => {
            check_payload_size(value.len(), context.limits.payload_bytes_max)?;
            next.payload.get_or_insert_default().bytes = Bytes::copy_from_slice(value);
        }
        field::CONTENT_TYPE => {
            next.payload.get_or_insert_default().content_type = text("content type", value)?.into();
        }
        field::RETAIN => next.retain = value.first().is_some_and(|flag| *flag != 0),
        _ => return Err(Fault::Trap(format!("`set` has no field {field}"))),
    }
    Ok(())
}

fn parse_topic(value: &[u8]) -> Result<Name, Fault> {
    let invalid = |cause: &str| Fault::Trap(printable(format!("invalid topic: {cause}").as_bytes()));
    let topic =
        canonical(text("topic", value)?).parse::<Name>().map_err(|error| invalid(&error.to_string()))?;
    if is_reserved(&topic) {
        return Err(invalid("topics that start with `$` are reserved"));
    }
    Ok(topic)
}

fn text<'a>(what: &str, value: &'a [u8]) -> Result<&'a str, Fault> {
    if value.len() > TEXT_BYTES_MAX {
        return Err(Fault::Trap(format!("a {what} of {} bytes is too long", value.len())));
    }
    str::from_utf8(value).map_err(|_| Fault::Trap(format!("the {what} is not UTF-8")))
}

fn check_payload_size(bytes: usize, bytes_max: usize) -> Result<(), Fault> {
    if bytes > bytes_max {
        let problem =
            format!("emitted a payload of {bytes} bytes, and `pubsub.payload_bytes_max` allows {bytes_max}");
        return Err(Fault::Outputs(problem));
    }
    Ok(())
}

fn put(
    context: &mut Context,
    memory: &mut GuestMemory<'_>,
    table: u32,
    key: Buffer,
    value: Buffer,
) -> Result<(), Fault> {
    match table {
        table::HEADERS => {
            let name = text("header name", memory.read(key.ptr, key.len)?)?.to_owned();
            let value = memory.read(value.ptr, value.len)?;
            if name == PATH_HEADER {
                return Err(Fault::Trap(format!("the header `{PATH_HEADER}` is reserved")));
            }
            if value.len() > TEXT_BYTES_MAX {
                return Err(Fault::Trap(format!("a header of {} bytes is too long", value.len())));
            }
            let next = &mut context.invocation.next;
            let payload =
                next.payload.take().unwrap_or_default().header(&name, Bytes::copy_from_slice(value));
            check_metadata(next.payload.insert(payload))
        }
        table::STATE => {
            check_effects(&context.invocation)?;
            GuestState::check_entry_size(key.len, value.len)?;
            let key = Bytes::copy_from_slice(memory.read(key.ptr, key.len)?);
            context.state.put(key, Bytes::copy_from_slice(memory.read(value.ptr, value.len)?))
        }
        _ => Err(Fault::Trap(format!("`put` has no table {table}"))),
    }
}

/// Copies the input to the next output, without the headers that identify the input itself.
fn copy_input(invocation: &mut Invocation, memory: &mut GuestMemory<'_>) {
    let input = &invocation.input.payload;
    let is_copied = |name: &str| name != MESSAGE_ID && name != PATH_HEADER;
    let mut payload = input.clone();
    if !input.headers.iter().all(|(name, _)| is_copied(name)) {
        payload.headers = Headers::default();
        for (name, value) in input.headers.iter().filter(|(name, _)| is_copied(name)) {
            memory.charge(size_of::<(String, Bytes)>() + name.len());
            payload = payload.header(name, value.clone());
        }
    }
    invocation.next.payload = Some(payload);
    invocation.next.retain = invocation.input.is_retained;
}

fn emit(context: &mut Context) -> Result<(), Fault> {
    let Context { invocation, limits, .. } = context;
    check_effects(invocation)?;
    if invocation.outputs.len() >= limits.outputs_max {
        let problem = format!(
            "emitted more than {} messages at once, the limit `plugins.outputs_max`",
            limits.outputs_max
        );
        return Err(Fault::Outputs(problem));
    }
    let next = std::mem::take(&mut invocation.next);
    let topic = next.topic.ok_or_else(|| Fault::Trap("emitted a message without a topic".into()))?;
    let payload = next.payload.unwrap_or_default();
    check_payload_size(payload.bytes.len(), limits.payload_bytes_max)?;
    check_metadata(&payload)?;
    invocation.output_bytes += payload.bytes.len();
    let bytes_max = OUTPUT_BYTES_MAX.max(limits.payload_bytes_max);
    if invocation.output_bytes > bytes_max {
        return Err(Fault::Outputs(format!("emitted more than {bytes_max} bytes at once")));
    }
    invocation.outputs.push(Output { topic, payload, retain: next.retain });
    Ok(())
}

fn check_metadata(payload: &Payload) -> Result<(), Fault> {
    payload.check().map_err(|error| Fault::Outputs(format!("invalid output: {error}")))
}

fn check_effects(invocation: &Invocation) -> Result<(), Fault> {
    match invocation.has_effects {
        true => Ok(()),
        false => {
            Err(Fault::Trap("a plugin cannot emit or change its state while it starts or validates".into()))
        }
    }
}
