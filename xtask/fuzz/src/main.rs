//! The program that libFuzzer drives; `cargo xtask fuzz` builds and runs it.
//!
//! `MACULA_FUZZ_TARGET` names the target; without it, the program lists all targets. If `MACULA_FUZZ_INPUTS` names a folder, the program
//! first writes the target's seeds to `seeds` in there, and its corpus to `found`.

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
        fs::create_dir_all(&folder).expect("the folder can be made");
        for (number, input) in inputs.iter().enumerate() {
            fs::write(folder.join(format!("given-{number}")), input).expect("the input can be written");
        }
    }
}
