//! The libFuzzer executable, built and run by `cargo xtask fuzz`.
//!
//! `MACULA_FUZZ_TARGET` selects the target. If it is unset, all targets are listed. If `MACULA_FUZZ_INPUTS`
//! names a directory, the target's seeds and corpus are first written to its `seeds` and `found`
//! subdirectories.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs, process};

use macula_fuzz::{Target, targets};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = env::var("MACULA_FUZZ_TARGET") else {
        targets().for_each(|target| println!("{}", target.name));
        process::exit(0);
    };
    targets().find(|target| target.name == name).expect("MACULA_FUZZ_TARGET names a target")
});

libfuzzer_sys::fuzz_target!(init: prepare(&TARGET), |input: &[u8]| {
    TARGET.check(input);
});

fn prepare(target: &Target) {
    let Some(folder) = env::var_os("MACULA_FUZZ_INPUTS") else { return };
    for (kind, inputs) in [("seeds", target.seeds()), ("found", target.corpus())] {
        let folder = Path::new(&folder).join(kind);
        fs::create_dir_all(&folder).expect("the input directory is writable");
        for (number, input) in inputs.iter().enumerate() {
            fs::write(folder.join(format!("given-{number}")), input).expect("the input can be written");
        }
    }
}
