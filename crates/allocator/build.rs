//! Compiles mimalloc with size classes up to 512 KiB, which memory accounting assumes.
//!
//! libmimalloc-sys takes that option only from an environment variable, which `cargo install --git` does not get from
//! this repository. So its source is compiled again here, and the linker takes every symbol from this copy.

use std::env;
use std::path::PathBuf;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let include =
        PathBuf::from(env::var_os("DEP_MIMALLOC_INCLUDE").expect("libmimalloc-sys names its headers"));
    let mut build = cc::Build::new();
    build
        .include(&include)
        .file(include.join("../src/static.c"))
        .define("MI_ENABLE_LARGE_PAGES", "1")
        .define("MI_DEBUG", "0")
        .define("NDEBUG", "1")
        .define("MI_NO_CXX_NEW_HANDLER", "1")
        .flag("-fvisibility=hidden")
        .warnings(false);
    if env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|name| name == "musl") {
        build.define("MI_LIBC_MUSL", "1").flag("-ftls-model=local-dynamic");
    } else {
        build.flag("-ftls-model=initial-exec");
    }
    build.link_lib_modifier("+whole-archive").compile("kvorum_mimalloc");
}
