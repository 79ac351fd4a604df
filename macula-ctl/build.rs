//! Links `static.c` into a `macula_ctl` that is statically linked against glibc.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=static.c");
    let has = |name, word| var(name).is_ok_and(|words| words.split(',').any(|one| one == word));
    let is_glibc = has("CARGO_CFG_TARGET_OS", "linux") && has("CARGO_CFG_TARGET_ENV", "gnu");
    if is_glibc && has("CARGO_CFG_TARGET_FEATURE", "crt-static") {
        // The linker is the C compiler, so it accepts a source file.
        for argument in ["-fPIE", concat!(env!("CARGO_MANIFEST_DIR"), "/static.c")] {
            println!("cargo::rustc-link-arg-bin=macula_ctl={argument}");
        }
    }
}
