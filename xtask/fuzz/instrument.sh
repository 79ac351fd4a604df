#!/bin/sh
# Runs rustc so that the code tells libFuzzer which branches it takes and what it compares.
# As RUSTC_WORKSPACE_WRAPPER it applies to this workspace's crates alone: other crates are shared with the ordinary build.
exec "$@" -Copt-level=0 -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
