//! The SDK's API against the in-memory node.

use std::time::Duration;

use macula_plugin_sdk::log::{self, Level};
use macula_plugin_sdk::testing::{TestMessage, TestNode};
use macula_plugin_sdk::{Message, Output, PublicationTime, Result, node, settings, state};

fn full_message() -> TestMessage {
    TestMessage {
        content_type: "text/plain".into(),
        headers: [("unit".into(), "°F".into())].into(),
        retain: true,
        sender: "ada".into(),
        ..TestMessage::new("in", "70")
    }
}

#[test]
fn a_handler_reads_its_input_and_its_node() {
    let mut test_node = TestNode::new();
    test_node.tags.insert("site".into(), "home".into());
    test_node.unix_time = Duration::from_millis(1500);
    let handler = |message: &Message| {
        assert_eq!((message.topic(), message.text()?), ("in", "70"));
        assert_eq!(message.content_type().as_deref(), Some("text/plain"));
        assert_eq!((message.header("unit").as_deref(), message.header("other")), (Some("°F"), None));
        assert_eq!(message.header_bytes("unit"), Some("°F".into()));
        assert!(message.is_retained());
        assert_eq!(message.sender(), "ada");
        assert_eq!(message.time(), None);
        assert_eq!((node::name().as_str(), node::tag("site").as_deref()), ("test", Some("home")));
        assert_eq!(node::unix_time(), Duration::from_millis(1500));
        Ok(())
    };
    assert_eq!(test_node.validate(handler, full_message()), Ok(()));
}

#[test]
fn a_stored_message_has_a_time() {
    for is_uncertain in [false, true] {
        let time = PublicationTime { unix_time: Duration::from_millis(1500), is_uncertain };
        let handler = |message: &Message| {
            assert_eq!(message.time(), Some(time));
            Ok(())
        };
        assert_eq!(TestNode::new().stored_message(handler, full_message(), time), Ok(vec![]));
    }
}

#[test]
fn outputs_do_not_affect_each_other() {
    let handler = |message: &Message| {
        let _abandoned = Output::text("never sent").header("stray", "1");
        Output::copy_of(message).emit("copy");
        Output::default().emit("empty");
        Ok(())
    };
    let copy = TestMessage { topic: "copy".into(), sender: String::new(), ..full_message() };
    assert_eq!(
        TestNode::new().message(handler, full_message()),
        Ok(vec![copy, TestMessage::new("empty", "")])
    );
}

#[test]
fn a_call_replies_and_emits() {
    fn on_call(call: &Message) -> Result<Output<'_>> {
        let reply = Output::bytes(call.payload());
        Output::text(call.topic()).emit("audit");
        Ok(reply)
    }
    let outcome = TestNode::new().call(on_call, TestMessage::new("echo", "hello")).unwrap();
    assert_eq!(outcome.reply.text(), "hello");
    assert_eq!(outcome.outputs, [TestMessage::new("audit", "echo")]);
}

#[test]
fn a_failure_discards_state_changes_but_not_the_log() {
    let mut node = TestNode::new();
    node.state.insert(b"old".into(), b"1".into());
    let outputs = node.tick(|| {
        state::remove("old");
        state::set("new", "2");
        assert_eq!((state::get("old"), state::get("new")), (None, Some(b"2".into())));
        log::warn("giving up");
        Err("no luck".into())
    });
    assert_eq!(outputs, Err("no luck".into()));
    assert_eq!(node.state, [(b"old".into(), b"1".into())].into());
    assert_eq!(node.log, [(Level::Warning, "giving up".into())]);
}

#[test]
fn an_invalid_setting_is_named() {
    let started = TestNode::new().with_setting("limit", "many").start(|| {
        assert_eq!(settings::parse::<u32>("other")?, None);
        settings::parse::<u32>("limit").map(drop)
    });
    assert_eq!(started, Err("invalid setting limit=many: invalid digit found in string".into()));
}

#[test]
#[should_panic(expected = "may not emit messages or change the state")]
fn the_start_handler_cannot_change_the_state() {
    let _ = TestNode::new().start(|| {
        state::set("key", "value");
        Ok(())
    });
}
