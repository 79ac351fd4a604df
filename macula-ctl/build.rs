//! Locates the plugin templates, and sets the linker options of each target.

use std::env::var;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The symbolic links in `plugin-template`, and the variables through which `plugin new` includes their targets.
const LINKS: [(&str, &str); 5] = [
    ("assemblyscript/example", "TEMPLATE_ASSEMBLYSCRIPT_EXAMPLE"),
    ("assemblyscript/sdk", "TEMPLATE_ASSEMBLYSCRIPT_SDK"),
    ("rust/example", "TEMPLATE_RUST_EXAMPLE"),
    ("rust/sdk", "TEMPLATE_RUST_SDK"),
    ("rust/sdk.toml", "TEMPLATE_RUST_SDK_MANIFEST"),
];

/// Stack size of the main thread on Windows. It equals that of Linux and macOS, instead of the default of 1 MiB.
const STACK_BYTES: u32 = 8 << 20;

/// The linker option that stores relocations as a bitmap, which saves a twentieth of the program. It needs glibc 2.36.
const PACKED_RELOCATIONS: &str = "-Wl,-z,pack-relative-relocs";

/// The linker option that keeps one copy of identical functions. GNU ld lacks it.
const FOLDED_FUNCTIONS: &str = "-Wl,--icf=all";

fn main() {
    println!("cargo::rerun-if-changed=static.c");
    for (link, variable) in LINKS {
        println!("cargo::rerun-if-changed=plugin-template/{link}");
        println!("cargo::rustc-env={variable}={}", resolve(link));
    }
    link_for_target();
}

/// Returns the path at which to read `link`, relative to `plugin-template`. Where git cannot create symbolic links,
/// as on Windows, it writes a file that contains the target.
fn resolve(link: &str) -> String {
    let text = fs::read_to_string(Path::new("plugin-template").join(link)).unwrap_or_default();
    match link.rsplit_once('/') {
        Some((directory, _)) if text.starts_with("../") => format!("{directory}/{}", text.trim_end()),
        _ => link.to_owned(),
    }
}

fn link_for_target() {
    let has = |name, word| var(name).is_ok_and(|words| words.split(',').any(|one| one == word));
    if has("CARGO_CFG_TARGET_OS", "windows") {
        let option = if has("CARGO_CFG_TARGET_ENV", "msvc") { "/STACK:" } else { "-Wl,--stack," };
        println!("cargo::rustc-link-arg-bin=macula_ctl={option}{STACK_BYTES}");
    }
    let is_glibc = has("CARGO_CFG_TARGET_OS", "linux") && has("CARGO_CFG_TARGET_ENV", "gnu");
    let is_static = has("CARGO_CFG_TARGET_FEATURE", "crt-static");
    if is_glibc && is_static {
        // The linker is the C compiler, so it accepts a source file.
        for argument in ["-fPIE", concat!(env!("CARGO_MANIFEST_DIR"), "/static.c")] {
            println!("cargo::rustc-link-arg-bin=macula_ctl={argument}");
        }
    }
    if is_glibc && var("HOST") == var("TARGET") {
        // Folding slows linking down, and gives the frames of a backtrace the names of other functions.
        let folding = has("PROFILE", "release").then_some(FOLDED_FUNCTIONS);
        for option in [PACKED_RELOCATIONS].into_iter().chain(folding) {
            if runs_with(option, is_static) == Some(true) {
                println!("cargo::rustc-link-arg-bin=macula_ctl={option}");
            }
        }
    }
}

/// Returns whether an empty program that is linked with `option` runs on this machine.
fn runs_with(option: &str, is_static: bool) -> Option<bool> {
    let program = Path::new(&var("OUT_DIR").ok()?).join("probe");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() {}").ok()?;
    let mut rustc = Command::new(var("RUSTC").ok()?);
    rustc.arg(source).arg("-o").arg(&program).arg(format!("-Clink-arg={option}"));
    rustc.args(is_static.then_some("-Ctarget-feature=+crt-static"));
    rustc.args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    Some(rustc.output().ok()?.status.success() && Command::new(program).output().ok()?.status.success())
}
