//! Checks that version 1 commands give the same results as in the first release, which other members may
//! still run.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};
use sha2::{Digest, Sha256};

use super::*;

/// Digest of all states, answers and writes that the first release produced for the commands below.
const BY_THE_FIRST_RELEASE: &str = "03062b1389ca3b453633b36682ebebb11b0e488e2ef6f54a3b44cdc7408548ee";

/// A deterministic random number generator.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

fn request(rng: &mut Lcg, writers: &[(LogName, WriterId, u64)]) -> Request {
    let log: LogName = format!("log.{}", rng.below(4)).parse().unwrap();
    match rng.below(40) {
        0 => Request::DropLog { log },
        1..=3 => Request::OpenWriter { log, nonce: Nonce(rng.below(3)) },
        4..=7 => {
            let entries = [30, 1_000, 1_000_000, 100_000_000, 100_000_001][rng.below(5) as usize];
            let bytes = [900, 70_000, 64 << 20, 1 << 30, 64 << 30][rng.below(5) as usize];
            let age = [None, Some(50), Some(100_000)][rng.below(3) as usize].map(Duration::from_millis);
            Request::Retain { log, retention: Retention { entries, bytes, age } }
        }
        _ if writers.is_empty() => Request::OpenWriter { log, nonce: Nonce(1) },
        _ => {
            let (log, writer, last) = writers[rng.below(writers.len() as u64) as usize].clone();
            let sequence = WriterSequence(last + 1 - rng.below(9) / 8);
            let count = 1 + rng.below(40) as usize;
            let length = rng.below(400) as usize;
            let entries = vec![Bytes::from(vec![b'x'; length]); count];
            Request::Append { log, writer, sequence, entries }
        }
    }
}

#[test]
fn version_1_matches_the_first_release() {
    let mut objects = Objects::default();
    let mut rng = Lcg(1);
    let mut seen = Sha256::new();
    let mut writers: Vec<(LogName, WriterId, u64)> = Vec::new();
    for index in 1..20_000 {
        // Timestamps mostly increase but sometimes go back.
        let stamp = UnixMillis(index * 10 + rng.below(200));
        let command = match rng.below(60) {
            0 => Command::Trim { stamp },
            1 => Command::RaiseEpoch { epoch: Epoch(objects.epoch().0 + rng.below(2)) },
            _ => {
                let request = request(&mut rng, &writers);
                Command::Asked { by: NodeId::from_bytes([1; 32]), stamp, request }
            }
        };
        let mut effects = Effects::default();
        let answer = objects.apply(LogIndex(index), command.clone(), &mut effects);
        match (&answer, command) {
            (
                Answer::WriterOpened { writer, .. },
                Command::Asked { request: Request::OpenWriter { log, .. }, .. },
            ) => {
                writers.retain(|(of, _, _)| *of != log);
                writers.push((log, *writer, 0));
            }
            (
                Answer::Appended { repeated: false, .. },
                Command::Asked { request: Request::Append { writer, sequence, .. }, .. },
            ) => {
                let known = writers.iter_mut().find(|(_, known, _)| *known == writer);
                known.expect("it was opened").2 = sequence.0;
            }
            _ => {}
        }
        seen.update(answer.encode());
        seen.update(format!("{:?}", effects.writes));
        if index % 100 == 0 {
            seen.update(objects.encode());
        }
    }
    let seen: String = seen.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(seen, BY_THE_FIRST_RELEASE);
}
