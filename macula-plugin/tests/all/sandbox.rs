//! The ABI and the limits, without a node.

use macula::pubsub::Payload;
use macula_plugin::sandbox::{Environment, Fault, Guest, Handler, Input, Limits, Module, Sender};

use crate::support::{FAULTS, faulty, forwarder, guest};

fn limits() -> Limits {
    let mut limits = Limits::default();
    limits.fuel_max = 1_000_000;
    limits
}

fn load(module: &[u8], to: &str) -> Guest {
    let environment = Environment { settings: [("to".into(), to.into())].into(), ..Environment::default() };
    Guest::new(Module::compile(module, &limits()).unwrap(), limits(), environment)
}

fn message(payload: impl Into<bytes::Bytes>) -> Input {
    Input { topic: Some("raw.t".parse().unwrap()), payload: Payload::new(payload), ..Input::default() }
}

#[test]
fn the_example_on_the_abi_page_forwards_a_message() {
    let page = include_str!("../../../docs/reference/plugin-abi.md");
    let text = page.split("```wat").nth(1).unwrap().split("```").next().unwrap();
    let payload = Payload::new("70.2").content_type("text/plain").header("unit", "F");
    let input = Input { payload: payload.clone().id("first"), is_retained: true, ..message("") };
    let outputs = load(&wat::parse_str(text).unwrap(), "").run(Handler::Message, input).unwrap().outputs;
    let [output] = &outputs[..] else { panic!("{outputs:?}") };
    assert_eq!((output.topic.as_str(), &output.payload, output.retain), ("copy.out", &payload, true));
}

#[test]
fn a_failed_handler_has_no_effects_and_the_next_one_runs() {
    let mut guest = load(&faulty(), "out");
    guest.run(Handler::Message, message("a")).unwrap();
    for (payload, kind, text) in FAULTS {
        let fault = guest.run(Handler::Message, message(payload)).unwrap_err();
        assert!(fault.kind() == kind && fault.to_string().contains(text), "{payload}: {fault:?}");
        let outputs = guest.run(Handler::Message, message("a")).unwrap().outputs;
        assert_eq!(
            outputs.iter().map(|output| &output.payload.bytes).collect::<Vec<_>>(),
            ["a"],
            "{payload}"
        );
    }
}

#[test]
fn a_loop_of_indirect_calls_runs_out_of_fuel_and_not_of_stack() {
    let module = guest(
        r#"(table funcref (elem $nothing))
        (func $nothing)
        (func (export "on_message") (result i32) (loop (call_indirect (i32.const 0)) (br 0)) (i32.const 0))"#,
    );
    assert_eq!(load(&module, "out").run(Handler::Message, message("")).unwrap_err().kind(), "fuel");

    // wasmi's other dispatch overflows the stack only in some optimised builds, so the run above cannot rule it out.
    let dependency = include_str!("../../../Cargo.toml").lines().find(|line| line.starts_with("wasmi = "));
    assert!(dependency.unwrap().contains("\"portable-dispatch\""));
}

#[test]
fn topics_are_read_and_written_as_people_spell_them() {
    let echo = guest(
        r#"(func (export "on_message") (result i32)
            (call $set (i32.const 1) (i32.const 2048) (call $read (i32.const 0) (i32.const 2048) (i32.const 99)))
            (call $send) (i32.const 0))"#,
    );
    let input = Input { topic: Some("home.K-_c3-_bcche".parse().unwrap()), ..Input::default() };
    let output = load(&echo, "out/Küche").run(Handler::Message, input).unwrap().outputs.remove(0);
    assert_eq!(output.topic.as_str(), "out.K-_c3-_bcche");
    assert_eq!(output.payload.bytes, "home.Küche");
    for topic in ["$SYS/broker", "out.#", "a..b", ""] {
        let fault = load(&forwarder(""), topic).run(Handler::Message, message("")).unwrap_err();
        assert!(fault.to_string().contains("invalid topic"), "{topic}: {fault}");
    }
}

#[test]
fn a_validator_can_neither_emit_nor_store() {
    for effect in
        ["(call $send)", "(call $put (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 1))"]
    {
        let module = guest(&format!(r#"(func (export "on_validate") (result i32) {effect} (i32.const 0))"#));
        let input = Input { sender: Sender::User("anna".into()), ..message("") };
        let fault = load(&module, "out").run(Handler::Validate, input).unwrap_err();
        assert!(fault.to_string().contains("while it starts or validates"), "{fault}");
    }
}

#[test]
fn unusable_modules_are_refused_with_the_cause() {
    let text = |text: &str| wat::parse_str(text).unwrap();
    let cases = [
        (b"(module)".to_vec(), "not a WebAssembly module"),
        (forwarder("")[..40].to_vec(), "invalid or unsupported"),
        (text("(module)"), "does not export `macula_abi_1`"),
        (text(r#"(module (func (export "macula_abi_2")))"#), "ABI version 2"),
        (text(r#"(module (func (export "macula_abi_1")))"#), "export its memory"),
        (guest(r#"(func (export "on_tick"))"#).into(), "`on_tick` must be"),
        (guest(r#"(import "env" "abort" (func))"#).into(), "imports `env.abort`"),
        (vec![0; limits().module_bytes_max + 1], "plugins.module_bytes_max"),
    ];
    for (module, expected) in cases {
        let fault = Module::compile(&module, &limits()).unwrap_err().to_string();
        assert!(fault.contains(expected), "{fault}");
    }
}

#[test]
fn start_up_is_limited_too() {
    let start = |module: &[u8]| load(module, "").start().unwrap_err();
    assert_eq!(start(&guest("(func $spin (loop (br 0))) (start $spin)")), Fault::Fuel(1_000_000));
    assert_eq!(start(&guest("(table 10000000 funcref)")).kind(), "module");
    let large = wat::parse_str(r#"(module (memory (export "memory") 60000) (func (export "macula_abi_1")))"#);
    assert_eq!(start(&large.unwrap()), Fault::Memory(32 << 20));
}

#[test]
fn wasi_offers_a_log_but_no_files() {
    let module = guest(
        r#"(import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "path_open"
            (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
        (data (i32.const 0) "\08\00\00\00\0b\00\00\00one\n\1b[2Jtwo")
        (func (export "on_tick") (result i32)
            (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 100)))
            (call $open (i32.const 3) (i32.const 0) (i32.const 8) (i32.const 3) (i32.const 0)
                (i64.const 0) (i64.const 0) (i32.const 0) (i32.const 100)))"#,
    );
    let mut guest = load(&module, "");
    assert_eq!(
        guest.run(Handler::Tick, Input::default()).unwrap_err().to_string(),
        "the handler returned 52"
    );
    assert_eq!(guest.take_log().iter().map(|line| &line.text).collect::<Vec<_>>(), ["one", " [2Jtwo"]);
}

#[test]
fn a_flood_of_log_lines_is_cut_short() {
    let module = guest(
        r#"(func (export "on_tick") (result i32)
            (loop (call $log (i32.const 1) (i32.const 0) (i32.const 2000)) (br 0)) (i32.const 0))"#,
    );
    let mut guest = load(&module, "");
    assert_eq!(guest.run(Handler::Tick, Input::default()).unwrap_err().kind(), "fuel");
    let lines = guest.take_log();
    assert_eq!(lines.len(), 101);
    assert!(lines.iter().all(|line| line.text.len() < 1100));
}

#[test]
fn modules_that_expand_when_compiled_are_refused() {
    let locals = format!("(func (local {}))", "i32 ".repeat(20_000));
    let results = "(func (result i32 i32) (i32.const 0) (i32.const 0))";
    let parameters = format!("(func (param {}))", "i32 ".repeat(65));
    assert!(Module::compile(&forwarder(&locals), &limits()).is_ok());
    for (items, cause) in
        [(locals.repeat(3).as_str(), "more locals"), (results, "multi-value"), (&parameters, "64 parameters")]
    {
        let fault = Module::compile(&forwarder(items), &limits()).unwrap_err();
        assert!(fault.to_string().contains(cause), "{fault}");
    }
}

#[test]
fn fuel_grows_with_a_large_payload() {
    let module = guest(r#"(func (export "on_message") (result i32) (loop (br 0)) (i32.const 0))"#);
    let mut guest = load(&module, "");
    for (kib, millions) in [(0, 1), (64, 1), (256, 4), (1024, 16), (2048, 16), (1, 1)] {
        let fault = guest.run(Handler::Message, message(vec![0; kib * 1024])).unwrap_err();
        assert_eq!(fault, Fault::Fuel(millions * 1_000_000), "{kib} KiB");
    }
}
