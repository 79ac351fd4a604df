//! Fuzz targets for every decoder and parser of untrusted input. Each [`Target`] checks invariants on a byte
//! string.
//!
//! ```text
//!   seeds:  valid inputs, listed per target    ──┬──► libFuzzer (`cargo xtask fuzz`) ── --keep ──► corpus/TARGET.txt
//!           cases/*, for all targets             │        ▲                                             │
//!                                                │        └─────────────────────────────────────────────┤
//!                                                └──► the ordinary tests ◄──────────────────────────────┘
//! ```
//!
//! `corpus/` holds the inputs found by fuzzing that reach code the seeds do not, one per line in hexadecimal.
//! `cases/` holds descriptively named regression inputs. Add a case there whenever an input violates an
//! invariant.

mod clients;
mod credentials;
mod files;
mod inputs;
mod layers;
mod paths;
mod plugins;
mod proto;
#[path = "../../../macula-proto/tests/schema/mod.rs"]
mod schema;
mod settings;

use allocation_counter::measure;

use inputs::Inputs;

/// Peak memory allowed per input byte, in addition to [`HELD_BYTES_FREE`].
const HELD_BYTES_PER_BYTE: usize = 512;
const HELD_BYTES_FREE: usize = 512 * 1024;

/// A decoder together with its invariants.
#[derive(Debug)]
pub struct Target {
    /// Name by which `cargo xtask fuzz` selects the target.
    pub name: &'static str,
    /// Returns whether the input was accepted, and panics if an invariant is violated.
    invariants: fn(&[u8]) -> bool,
    /// Produces valid starting inputs.
    seeds: fn() -> Inputs,
}

/// Returns all targets.
pub fn targets() -> impl Iterator<Item = &'static Target> {
    let all = [
        proto::TARGETS,
        layers::TARGETS,
        paths::TARGETS,
        credentials::TARGETS,
        settings::TARGETS,
        files::TARGETS,
        clients::TARGETS,
        plugins::TARGETS,
    ];
    all.into_iter().flatten()
}

impl Target {
    const fn new(name: &'static str, invariants: fn(&[u8]) -> bool, seeds: fn() -> Inputs) -> Self {
        Self { name, invariants, seeds }
    }

    /// Returns whether the decoder accepts `input`.
    ///
    /// # Panics
    /// If the decoder panics, violates an invariant, or exceeds its memory limit.
    pub fn check(&self, input: &[u8]) -> bool {
        within(HELD_BYTES_PER_BYTE * input.len() + HELD_BYTES_FREE, || (self.invariants)(input))
    }

    /// Returns the target's own seeds and the shared regression cases.
    pub fn seeds(&self) -> Inputs {
        [(self.seeds)(), inputs::cases()].concat()
    }

    /// Returns the inputs found by earlier fuzzing.
    pub fn corpus(&self) -> Inputs {
        inputs::corpus(self.name)
    }
}

/// Runs `work` and panics if its peak allocation exceeds `bytes_max`.
fn within<R>(bytes_max: usize, work: impl FnOnce() -> R) -> R {
    let mut outcome = None;
    let held = measure(|| outcome = Some(work())).bytes_max;
    assert!(held <= bytes_max as u64, "peak allocation of {held} bytes exceeds the limit of {bytes_max}");
    outcome.expect("`measure` runs the closure")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn seeds_and_corpus_satisfy_all_invariants() {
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
        assert_eq!(files.len(), names.len(), "duplicate target name");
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
    #[should_panic(expected = "peak allocation")]
    fn excessive_allocation_is_detected() {
        let trusts_a_length =
            |input: &[u8]| std::hint::black_box(vec![0_u8; usize::from(input[0]) << 16]).is_empty();
        Target::new("planted", trusts_a_length, Vec::new).check(&[16]);
    }
}
