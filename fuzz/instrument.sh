#!/bin/sh
# RUSTC_WORKSPACE_WRAPPER for `cargo xtask fuzz`. It builds the crates of this workspace with coverage for libFuzzer and
# with some optimisation. External packages are built as for the tests. The code of serde and postcard that decodes our
# types is generic, so it is compiled with our crates and has coverage as well.
for argument in "$@"; do
    if [ "$argument" = build_script_build ]; then
        # A build script is linked without libFuzzer, which has the functions that count the coverage.
        exec "$@"
    fi
    if [ "$argument" = engine ]; then
        # The program itself, which is linked with libFuzzer's archive.
        set -- "$@" "-Clink-arg=$BLIXARD_FUZZ_ENGINE" -Clink-arg=-lstdc++
        break
    fi
done
exec "$@" \
    -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares \
    -Copt-level=1 -Cdebuginfo=0 -Cdebug-assertions=on -Coverflow-checks=on
