//! The laws of every decoder and parser of outside input, each as a [`Target`]: a function of bytes.
//!
//! ```text
//!   seeds:  valid inputs, in each target's row ──┬──► libFuzzer (`cargo xtask fuzz`) ── --keep ──► corpus/TARGET.txt
//!           cases/*, for all targets             │        ▲                                             │
//!                                                │        └─────────────────────────────────────────────┤
//!                                                └──► the ordinary tests ◄──────────────────────────────┘
//! ```
//!
//! `corpus/` has what fuzzing found: inputs that reach code which no seed reaches, one a line, in hexadecimal. `cases/` has inputs with
//! names that say what they show: put one there that has broken a law.

mod clients;
mod credentials;
mod files;
mod inputs;
mod layers;
mod proto;
#[path = "../../../macula-proto/tests/schema/mod.rs"]
mod schema;
#[path = "../../../macula-ctl/src/commands/bundle/secrets.rs"]
mod secrets;
mod settings;

use allocation_counter::measure;

use inputs::Inputs;

/// No target holds more memory at once than this for each byte of its input, and [`HELD_BYTES_FREE`].
const HELD_BYTES_PER_BYTE: usize = 512;
const HELD_BYTES_FREE: usize = 512 * 1024;

/// A decoder with its laws.
#[derive(Debug)]
pub struct Target {
    /// What `cargo xtask fuzz` calls it.
    pub name: &'static str,
    /// Panics if a law is broken, and returns whether the input was accepted.
    laws: fn(&[u8]) -> bool,
    /// Valid inputs, to begin with.
    seeds: fn() -> Inputs,
}

/// All targets.
pub fn targets() -> impl Iterator<Item = &'static Target> {
    let all = [
        proto::TARGETS,
        layers::TARGETS,
        credentials::TARGETS,
        settings::TARGETS,
        files::TARGETS,
        clients::TARGETS,
    ];
    all.into_iter().flatten()
}

impl Target {
    const fn new(name: &'static str, laws: fn(&[u8]) -> bool, seeds: fn() -> Inputs) -> Self {
        Self { name, laws, seeds }
    }

    /// Whether the decoder accepts the input.
    ///
    /// # Panics
    /// If the decoder does, breaks one of its laws, or takes memory out of proportion.
    pub fn check(&self, input: &[u8]) -> bool {
        within(HELD_BYTES_PER_BYTE * input.len() + HELD_BYTES_FREE, || (self.laws)(input))
    }

    /// The inputs that were written for it, and the cases.
    pub fn seeds(&self) -> Inputs {
        [(self.seeds)(), inputs::cases()].concat()
    }

    /// The inputs that fuzzing has found.
    pub fn corpus(&self) -> Inputs {
        inputs::corpus(self.name)
    }
}

/// Panics if `work` holds more than `bytes_max` at once.
fn within<R>(bytes_max: usize, work: impl FnOnce() -> R) -> R {
    let mut outcome = None;
    let held = measure(|| outcome = Some(work())).bytes_max;
    assert!(held <= bytes_max as u64, "{held} bytes were held, and {bytes_max} are allowed");
    outcome.expect("the work is done")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn no_seed_and_nothing_in_the_corpus_breaks_a_law() {
        for target in targets() {
            let inputs = [target.seeds(), target.corpus()].concat();
            let check = |input: &&Vec<u8>| {
                let outcome = catch_unwind(|| target.check(input));
                outcome.unwrap_or_else(|_| panic!("{}: {}", target.name, input.escape_ascii()))
            };
            let accepted = inputs.iter().filter(check).count();
            assert!((1..inputs.len()).contains(&accepted), "{}: {accepted} of {}", target.name, inputs.len());
        }
    }

    #[test]
    fn each_target_has_a_corpus_and_each_corpus_a_target() {
        let files = inputs::files("corpus").into_iter();
        let files: Vec<_> = files.map(|path| path.file_stem().unwrap().display().to_string()).collect();
        let names: Vec<_> = targets().map(|target| target.name.to_owned()).collect();
        assert_eq!(BTreeSet::from_iter(&files), BTreeSet::from_iter(&names));
        assert_eq!(files.len(), names.len(), "two targets have one name");
    }

    #[test]
    fn each_sample_of_groups_is_accepted() {
        let samples = macula_platform::decoders::samples();
        assert!(samples.len() >= 20, "only {} samples", samples.len());
        for sample in samples {
            assert!(layers::group(&sample), "{sample:?}");
        }
    }

    #[test]
    #[should_panic(expected = "bytes were held")]
    fn memory_out_of_proportion_breaks_a_law() {
        let trusts_a_length =
            |input: &[u8]| std::hint::black_box(vec![0_u8; usize::from(input[0]) << 16]).is_empty();
        Target::new("planted", trusts_a_length, Vec::new).check(&[16]);
    }
}
