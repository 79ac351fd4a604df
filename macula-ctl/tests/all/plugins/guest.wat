;; Forwards each message to `out`, with the number of messages so far in the header `count` and the setting `label` in
;; the header `label`. Traps on a payload that starts with `!`. Echoes calls, accepts only JSON objects from gateway
;; clients, and fails to start on a node with the tag `broken`.
(module
  (import "macula" "read" (func $read (param i32 i32 i32) (result i32)))
  (import "macula" "get" (func $get (param i32 i32 i32 i32 i32) (result i32)))
  (import "macula" "set" (func $set (param i32 i32 i32)))
  (import "macula" "put" (func $put (param i32 i32 i32 i32 i32)))
  (import "macula" "copy_input" (func $copy_input))
  (import "macula" "emit" (func $emit))
  (import "macula" "fail" (func $fail (param i32 i32)))
  (import "macula" "log" (func $log (param i32 i32 i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "out")
  (data (i32.const 8) "count")
  (data (i32.const 16) "label")
  (data (i32.const 24) "broken")
  (data (i32.const 32) "ready")
  (data (i32.const 40) "no sensor attached")
  (data (i32.const 64) "expected a JSON object")
  ;; The counter is at 96, its six digits at 104, the label at 128 and the payload at 256.

  (func (export "macula_abi_1"))

  (func (export "on_start") (result i32)
    (call $log (i32.const 1) (i32.const 32) (i32.const 5))
    (call $fail (i32.const 40) (i32.const 18))
    (i32.ge_s (call $get (i32.const 3) (i32.const 24) (i32.const 6) (i32.const 0) (i32.const 0)) (i32.const 0)))

  (func $first_byte (result i32)
    (i32.store8 (i32.const 256) (i32.const 0))
    (drop (call $read (i32.const 1) (i32.const 256) (i32.const 1024)))
    (i32.load8_u (i32.const 256)))

  (func $add_count (local $count i32) (local $at i32)
    (i32.store (i32.const 96) (i32.const 0))
    (drop (call $get (i32.const 2) (i32.const 8) (i32.const 5) (i32.const 96) (i32.const 4)))
    (local.set $count (i32.add (i32.load (i32.const 96)) (i32.const 1)))
    (i32.store (i32.const 96) (local.get $count))
    (call $put (i32.const 2) (i32.const 8) (i32.const 5) (i32.const 96) (i32.const 4))
    (local.set $at (i32.const 110))
    (loop $digits
      (local.set $at (i32.sub (local.get $at) (i32.const 1)))
      (i32.store8 (local.get $at) (i32.add (i32.const 48) (i32.rem_u (local.get $count) (i32.const 10))))
      (local.set $count (i32.div_u (local.get $count) (i32.const 10)))
      (br_if $digits (i32.gt_u (local.get $at) (i32.const 104))))
    (call $put (i32.const 0) (i32.const 8) (i32.const 5) (i32.const 104) (i32.const 6)))

  (func $add_label (local $length i32)
    (local.set $length (call $get (i32.const 1) (i32.const 16) (i32.const 5) (i32.const 128) (i32.const 64)))
    (if (i32.gt_s (local.get $length) (i32.const 0))
      (then (call $put (i32.const 0) (i32.const 16) (i32.const 5) (i32.const 128) (local.get $length)))))

  (func $forward (export "on_message") (export "on_tick") (result i32)
    (call $copy_input)
    (call $add_count)
    (if (i32.eq (call $first_byte) (i32.const 33)) (then unreachable))
    (call $add_label)
    (call $set (i32.const 0) (i32.const 0) (i32.const 3))
    (call $emit)
    (i32.const 0))

  (func (export "on_call") (result i32)
    (call $copy_input)
    (i32.const 0))

  (func (export "on_validate") (result i32)
    (call $fail (i32.const 64) (i32.const 22))
    (i32.ne (call $first_byte) (i32.const 123))))
