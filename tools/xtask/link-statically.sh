#!/usr/bin/env bash
# A rustc wrapper that links the server and the proxy statically, for the suites that put them into an image or a package.
# `cargo rustc` can do that only for a single package, whose different features would rebuild the libraries.
# It needs bash, because dash drops variables such as CARGO_BIN_EXE_kvorum-sim.
if [[ "${CARGO_BIN_NAME:-}" =~ ^kvorum(-proxy)?$ ]] && [ -f "$(cc -print-file-name=libc.a)" ]; then
    set -- "$@" -C target-feature=+crt-static
fi
exec ${OUTER_RUSTC_WRAPPER:+"$OUTER_RUSTC_WRAPPER"} "$@"
