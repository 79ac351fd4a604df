//! Members that run the first release apply commands by the rules of version 1: this one has to come to the same results.

use std::time::Duration;

use bytes::Bytes;
use macula_proto::{NodeId, UnixMillis};
use sha2::{Digest, Sha256};

use super::*;

/// Of all states, answers and writes that the first release came to by the commands below.
const BY_THE_FIRST_RELEASE: &str = "03062b1389ca3b453633b36682ebebb11b0e488e2ef6f54a3b44cdc7408548ee";

/// Draws numbers, the same each time.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

fn request(dice: &mut Dice, writers: &[(LogName, WriterId, u64)]) -> Request {
    let log: LogName = format!("log.{}", dice.below(4)).parse().unwrap();
    match dice.below(40) {
        0 => Request::DropLog { log },
        1..=3 => Request::OpenWriter { log, nonce: Nonce(dice.below(3)) },
        4..=7 => {
            let entries = [30, 1_000, 1_000_000, 100_000_000, 100_000_001][dice.below(5) as usize];
            let bytes = [900, 70_000, 64 << 20, 1 << 30, 64 << 30][dice.below(5) as usize];
            let age = [None, Some(50), Some(100_000)][dice.below(3) as usize].map(Duration::from_millis);
            Request::Retain { log, retention: Retention { entries, bytes, age } }
        }
        _ if writers.is_empty() => Request::OpenWriter { log, nonce: Nonce(1) },
        _ => {
            let (log, writer, last) = writers[dice.below(writers.len() as u64) as usize].clone();
            let sequence = WriterSequence(last + 1 - dice.below(9) / 8);
            let count = 1 + dice.below(40) as usize;
            let length = dice.below(400) as usize;
            let entries = vec![Bytes::from(vec![b'x'; length]); count];
            Request::Append { log, writer, sequence, entries }
        }
    }
}

#[test]
fn it_comes_to_the_results_of_the_first_release() {
    let mut objects = Objects::default();
    let mut dice = Dice(1);
    let mut seen = Sha256::new();
    let mut writers: Vec<(LogName, WriterId, u64)> = Vec::new();
    for index in 1..20_000 {
        // Mostly forward, and now and then back.
        let stamp = UnixMillis(index * 10 + dice.below(200));
        let command = match dice.below(60) {
            0 => Command::Trim { stamp },
            1 => Command::RaiseEpoch { epoch: Epoch(objects.epoch().0 + dice.below(2)) },
            _ => {
                let request = request(&mut dice, &writers);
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
