#!/bin/sh
# Runs rustc with the branch and comparison instrumentation that libFuzzer needs. As RUSTC_WORKSPACE_WRAPPER
# it only applies to workspace crates, so dependencies are shared with the regular build.
exec "$@" -Copt-level=0 -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
