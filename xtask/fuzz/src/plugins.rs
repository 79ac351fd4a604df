//! The fuzz target for the host functions that plugins call.

use std::sync::LazyLock;

use macula::pubsub::Payload;
use macula_plugin::sandbox::{Environment, Guest, Handler, Input, Limits, Module};

use crate::Target;
use crate::inputs::Inputs;

pub(crate) const TARGETS: &[Target] = &[Target::new("plugin-host", host_functions, scripts)];

/// The imports by opcode: module, name, parameter types and result.
const FUNCTIONS: [(&str, &str, &str, &str); 18] = [
    ("macula", "read", "i32 i32 i32", "i32"),
    ("macula", "get", "i32 i32 i32 i32 i32", "i32"),
    ("macula", "set", "i32 i32 i32", ""),
    ("macula", "put", "i32 i32 i32 i32 i32", ""),
    ("macula", "remove", "i32 i32", ""),
    ("macula", "copy_input", "", ""),
    ("macula", "emit", "", ""),
    ("macula", "fail", "i32 i32", ""),
    ("macula", "log", "i32 i32 i32", ""),
    ("macula", "now", "", "i64"),
    (WASI, "fd_write", "i32 i32 i32 i32", "i32"),
    (WASI, "random_get", "i32 i32", "i32"),
    (WASI, "clock_time_get", "i32 i64 i32", "i32"),
    (WASI, "clock_res_get", "i32 i32", "i32"),
    (WASI, "args_sizes_get", "i32 i32", "i32"),
    (WASI, "poll_oneoff", "i32 i32 i32 i32", "i32"),
    (WASI, "fd_close", "i32", "i32"),
    (WASI, "proc_exit", "i32", ""),
];
const WASI: &str = "wasi_snapshot_preview1";

/// Size of an instruction: an opcode and five arguments of 16 bits. Negative ones become huge pointers and lengths.
const INSTRUCTION_BYTES: usize = 11;

/// Address of the text `a.b` in the guest. The script is at address 0, and serves as data too.
const TEXT: i16 = 30_000;

/// A guest that interprets its payload as a script of host calls.
static INTERPRETER: LazyLock<Module> = LazyLock::new(|| {
    let mut imports = String::new();
    let mut dispatch = String::new();
    for (opcode, (module, name, params, result)) in FUNCTIONS.into_iter().enumerate() {
        imports +=
            &format!(r#"(import "{module}" "{name}" (func ${name} (param {params}) (result {result})))"#);
        let load = |(index, ty)| format!("({ty}.load16_s offset={} (local.get $at))", 1 + 2 * index);
        let arguments: String = params.split_whitespace().enumerate().map(load).collect();
        let drop = if result.is_empty() { "" } else { "drop" };
        dispatch += &format!(
            "(if (i32.eq (i32.load8_u (local.get $at)) (i32.const {opcode})) (then (call ${name} {arguments}) {drop}))"
        );
    }
    let text = format!(
        r#"(module {imports} (memory (export "memory") 1) (data (i32.const {TEXT}) "a.b")
        (func (export "macula_abi_1"))
        (func (export "on_message") (export "on_call") (export "on_validate") (result i32)
            (local $at i32) (local $end i32)
            (local.set $end (call $read (i32.const 1) (i32.const 0) (i32.const {TEXT})))
            (loop $next (if (i32.lt_u (local.get $at) (local.get $end)) (then
                {dispatch}
                (local.set $at (i32.add (local.get $at) (i32.const {INSTRUCTION_BYTES})))
                (br $next))))
            (i32.const 0)))"#
    );
    Module::compile(&wat::parse_str(text).expect("valid text"), &Limits::default()).expect("a valid module")
});

fn host_functions(script: &[u8]) -> bool {
    let mut limits = Limits::default();
    limits.fuel_max = 200_000;
    limits.outputs_max = 4;
    limits.payload_bytes_max = 4096;
    let environment = Environment { settings: [("a".into(), "b".into())].into(), ..Environment::default() };
    let mut guest = Guest::new(INTERPRETER.clone(), limits, environment);
    let input = |script: &[u8]| Input {
        topic: "raw.t".parse().ok(),
        payload: Payload::new(script.to_vec()).header("a", "b").id("1"),
        ..Input::default()
    };
    let mut is_accepted = false;
    for handler in [Handler::Message, Handler::Validate, Handler::Call] {
        match guest.run(handler, input(script)) {
            Ok(outcome) => {
                assert!(outcome.fuel <= limits.fuel_max && outcome.outputs.len() <= limits.outputs_max);
                assert!(handler != Handler::Validate || outcome.outputs.is_empty());
                for output in &outcome.outputs {
                    assert_eq!(output.payload.check_within(limits.payload_bytes_max), Ok(()));
                }
                is_accepted |= !outcome.outputs.is_empty();
            }
            Err(fault) => assert!(!fault.to_string().contains(char::is_control), "{fault:?}"),
        }
        assert!(guest.take_log().iter().all(|line| !line.text.contains(char::is_control)));
        assert!(guest.run(Handler::Message, input(&[])).is_ok_and(|outcome| outcome.outputs.is_empty()));
    }
    is_accepted
}

fn scripts() -> Inputs {
    let instruction = |opcode: u8, arguments: [i16; 5]| {
        [&[opcode], arguments.map(i16::to_le_bytes).as_flattened()].concat()
    };
    let send = [instruction(2, [0, TEXT, 3, 0, 0]), instruction(6, [0; 5])].concat();
    let arguments = [
        [0, TEXT, 1, TEXT, 3],
        [1, TEXT, 3, 100, 0],
        [2, TEXT, 1, 0, 9],
        [TEXT, 1, 0, 0, 0],
        [1, -1, -1, -1, -1],
    ];
    let calls = (0..FUNCTIONS.len() as u8)
        .flat_map(|opcode| arguments.map(|arguments| instruction(opcode, arguments)));
    calls.map(|call| [call, send.clone()].concat()).collect()
}
