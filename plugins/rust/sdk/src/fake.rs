//! The native implementation of the ABI, on which the `testing` module is built.

use std::cell::RefCell;

use crate::PublicationTime;
use crate::testing::{TestMessage, TestNode};

/// Whether a handler may emit messages and change the state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

/// One run of a handler, on a copy of the node.
pub(crate) struct Invocation {
    pub(crate) node: TestNode,
    pub(crate) next_output: TestMessage,
    pub(crate) outputs: Vec<TestMessage>,
    pub(crate) error: String,
    input: TestMessage,
    time: Option<PublicationTime>,
    access: Access,
}

thread_local! {
    // One per thread, so that tests can run in parallel.
    static CURRENT: RefCell<Option<Invocation>> = const { RefCell::new(None) };
}

/// Runs `entry_point`, and returns its status code and its effects.
pub(crate) fn invoke(
    node: TestNode,
    input: TestMessage,
    access: Access,
    entry_point: impl FnOnce() -> i32,
) -> (i32, Invocation) {
    let next_output = TestMessage::default();
    CURRENT.set(Some(Invocation {
        node,
        next_output,
        outputs: Vec::new(),
        error: String::new(),
        input,
        time: None,
        access,
    }));
    let status = entry_point();
    (status, CURRENT.take().expect("handlers are not nested"))
}

/// Sets the time of the running handler's input.
pub(crate) fn set_time(time: PublicationTime) {
    with_current(|current| current.time = Some(time));
}

fn with_current<T>(action: impl FnOnce(&mut Invocation) -> T) -> T {
    CURRENT.with_borrow_mut(|current| {
        action(current.as_mut().expect("in a native build, run handlers through `testing::TestNode`"))
    })
}

fn with_writable<T>(action: impl FnOnce(&mut Invocation) -> T) -> T {
    with_current(|current| {
        let is_writable = current.access == Access::ReadWrite;
        assert!(is_writable, "`on_start` and `on_validate` may not emit messages or change the state");
        action(current)
    })
}

/// Counterparts of the functions that a WebAssembly build imports.
pub(crate) mod imports {
    use super::{TestMessage, with_current, with_writable};
    use crate::abi::{Field, Table};
    use crate::log::Level;

    pub(crate) fn read(field: Field) -> Vec<u8> {
        with_current(|current| match field {
            Field::Topic => current.input.topic.clone().into(),
            Field::Payload => current.input.payload.clone(),
            Field::ContentType => current.input.content_type.clone().into(),
            Field::Retain => Vec::from_iter(current.input.retain.then_some(1)),
            Field::Sender => current.input.sender.clone().into(),
            Field::NodeName => current.node.name.clone().into(),
            Field::Time => {
                current.time.map(|time| time.unix_time.as_millis().to_string().into()).unwrap_or_default()
            }
            Field::TimeUncertain => Vec::from_iter(current.time.filter(|time| time.is_uncertain).map(|_| 1)),
        })
    }

    pub(crate) fn get(table: Table, key: &[u8]) -> Option<Vec<u8>> {
        with_current(|current| {
            let entries = match table {
                Table::Headers => &current.input.headers,
                Table::Settings => &current.node.settings,
                Table::Tags => &current.node.tags,
                Table::State => return current.node.state.get(key).cloned(),
            };
            entries.get(&text(key)).cloned().map(String::into_bytes)
        })
    }

    pub(crate) fn set(field: Field, value: &[u8]) {
        with_current(|current| match field {
            Field::Topic => current.next_output.topic = text(value),
            Field::Payload => current.next_output.payload = value.to_vec(),
            Field::ContentType => current.next_output.content_type = text(value),
            Field::Retain => current.next_output.retain = !value.is_empty(),
            Field::Sender | Field::NodeName | Field::Time | Field::TimeUncertain => {
                unreachable!("the SDK sets no read-only field")
            }
        });
    }

    pub(crate) fn put(table: Table, key: &[u8], value: &[u8]) {
        match table {
            Table::Headers => with_current(|current| {
                current.next_output.headers.insert(text(key), text(value));
            }),
            Table::State => with_writable(|current| {
                current.node.state.insert(key.to_vec(), value.to_vec());
            }),
            Table::Settings | Table::Tags => unreachable!("the SDK changes no read-only table"),
        }
    }

    pub(crate) fn remove(key: &[u8]) {
        with_writable(|current| current.node.state.remove(key));
    }

    pub(crate) fn copy_input() {
        with_current(|current| {
            let topic = std::mem::take(&mut current.next_output.topic);
            current.next_output = TestMessage { topic, sender: String::new(), ..current.input.clone() };
        });
    }

    pub(crate) fn emit() {
        with_writable(|current| current.outputs.push(std::mem::take(&mut current.next_output)));
    }

    pub(crate) fn fail(text: &str) {
        with_current(|current| current.error = text.to_owned());
    }

    pub(crate) fn log(level: Level, text: &str) {
        with_current(|current| current.node.log.push((level, text.to_owned())));
    }

    pub(crate) fn now() -> i64 {
        with_current(|current| current.node.unix_time.as_millis().try_into().unwrap_or(i64::MAX))
    }

    fn text(bytes: &[u8]) -> String {
        String::from_utf8_lossy(bytes).into_owned()
    }
}
