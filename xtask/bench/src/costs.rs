//! Counts the work per message and per call, and checks it against budgets. Counts vary far less than timings.
//!
//! Each figure is the difference between a long and a short run, which removes the cost of starting the nodes. Callgrind
//! counts all but the wake-ups, since it schedules the threads itself.

pub(crate) mod rounds;

use std::path::Path;
use std::process::Command;

use self::rounds::{Operation, Round};
use crate::mqtt::rounds::MqttRound;
use crate::program::Program;
use crate::protocol::text;
use crate::report::markdown;

const QUANTITIES: [&str; 4] = ["instructions", "allocations", "system calls", "wake-ups"];

/// A value for each of the [`QUANTITIES`].
type Counts = [f64; 4];

#[derive(Clone, Copy)]
enum Work {
    Nodes(Round),
    /// Runs in this executable, since the program has no gateway.
    Mqtt(MqttRound),
}

struct Budget {
    title: &'static str,
    round: Work,
    /// Number of rounds in the short run. The long run has five times as many.
    rounds: u32,
    /// Limits per operation for both nodes together, or for the gateway, on x86-64.
    limits: Counts,
}

const fn round(operation: Operation, payload_bytes: usize, operations: u32) -> Work {
    Work::Nodes(Round { operation, payload_bytes, operations })
}

const fn mqtt(qos: u8, subscribers: u32, has_new_topics: bool) -> Work {
    Work::Mqtt(MqttRound { qos, subscribers, has_new_topics })
}

const BUDGETS: [Budget; 11] = [
    Budget {
        title: "256 B message, in bursts of 512",
        round: round(Operation::Publish, 256, 512),
        rounds: 40,
        limits: [4_500.0, 0.16, 0.07, 0.03],
    },
    Budget {
        title: "the same with `publish_with`",
        round: round(Operation::PublishWith, 256, 512),
        rounds: 40,
        limits: [7_000.0, 1.3, 0.07, 0.03],
    },
    Budget {
        title: "8 KiB message, in bursts of 32",
        round: round(Operation::Publish, 8_192, 32),
        rounds: 40,
        limits: [85_000.0, 5.5, 1.2, 0.4],
    },
    Budget {
        title: "single 256 B message",
        round: round(Operation::Publish, 256, 1),
        rounds: 600,
        limits: [53_500.0, 10.5, 10.0, 4.5],
    },
    Budget {
        title: "call, in bursts of 64",
        round: round(Operation::Call, 64, 64),
        rounds: 40,
        limits: [28_300.0, 12.7, 1.2, 0.8],
    },
    Budget {
        title: "single call",
        round: round(Operation::Call, 64, 1),
        rounds: 400,
        limits: [93_000.0, 25.2, 15.0, 7.0],
    },
    Budget {
        title: "MQTT delivery at QoS 0, in bursts of 20",
        round: mqtt(0, 1, false),
        rounds: 200,
        limits: [19_500.0, 10.2, 0.25, 0.1],
    },
    Budget {
        title: "the same at QoS 1",
        round: mqtt(1, 1, false),
        rounds: 200,
        limits: [39_500.0, 19.0, 0.4, 0.15],
    },
    Budget {
        title: "the same at QoS 0, to 100 subscribers",
        round: mqtt(0, 100, false),
        rounds: 10,
        limits: [2_750.0, 0.75, 0.07, 0.02],
    },
    Budget {
        title: "the same at QoS 1, to 100 subscribers",
        round: mqtt(1, 100, false),
        rounds: 10,
        limits: [6_400.0, 1.3, 0.13, 0.05],
    },
    Budget {
        title: "the same at QoS 0, on new topics",
        round: mqtt(0, 1, true),
        rounds: 200,
        limits: [35_500.0, 22.5, 0.4, 0.1],
    },
];

/// Prints the counts, and fails if any exceeds its budget.
pub(crate) fn run(program: &Program) -> Result<(), String> {
    if cfg!(debug_assertions) {
        return Err("the budgets are for a release build: add `--release`".into());
    }
    let program = program.path()?;
    let mut rows = vec![["operation"].iter().chain(&QUANTITIES).map(ToString::to_string).collect()];
    let mut exceeded = Vec::new();
    for Budget { title, round, rounds, limits } in BUDGETS {
        eprintln!("{title} …");
        let short = count(&program, round, rounds)?;
        let long = count(&program, round, 5 * rounds)?;
        let mut row = vec![title.to_owned()];
        for (at, quantity) in QUANTITIES.iter().enumerate() {
            let each = (long[at] - short[at]) / f64::from(4 * rounds * round.operations());
            row.push(format!("{each:.*}", if each < 100.0 { 2 } else { 0 }));
            if each > limits[at] {
                exceeded.push(format!("{title}: {each:.2} {quantity}, with a budget of {}", limits[at]));
            }
        }
        rows.push(row);
    }
    println!("{}", markdown(&rows));
    if exceeded.is_empty() { Ok(()) } else { Err(exceeded.join("\n")) }
}

impl Work {
    const fn operations(self) -> u32 {
        match self {
            Self::Nodes(round) => round.operations,
            Self::Mqtt(round) => round.deliveries(),
        }
    }

    /// Runs the rounds in the process that `command` starts, and returns its wake-ups.
    fn run(self, command: &mut Command, rounds: u32) -> Result<f64, String> {
        match self {
            Self::Nodes(round) => {
                command.arg("costs-rounds").arg(serde_json::to_string(&(round, rounds)).map_err(text)?);
                output(command)?.trim().parse().map_err(text)
            }
            Self::Mqtt(round) => round.run(command, rounds, |pid| rounds::wakeups(pid) as f64).map_err(text),
        }
    }
}

fn count(program: &Path, work: Work, rounds: u32) -> Result<Counts, String> {
    let own = std::env::current_exe().map_err(text)?;
    let program = if matches!(work, Work::Mqtt(_)) { &own } else { program };
    let wakeups = work.run(&mut Command::new(program), rounds)?;
    let file = tempfile::NamedTempFile::new().map_err(text)?;
    let mut callgrind = Command::new("valgrind");
    callgrind.args(["--quiet", "--tool=callgrind", "--collect-systime=yes", "--compress-strings=no"]);
    callgrind.arg(format!("--callgrind-out-file={}", file.path().display()));
    work.run(callgrind.arg(program), rounds)?;
    let profile = std::fs::read_to_string(file.path()).map_err(text)?;
    let [instructions, allocations, system_calls] =
        parse(&profile).ok_or("cannot parse callgrind's profile")?;
    Ok([instructions, allocations, system_calls, wakeups])
}

fn output(command: &mut Command) -> Result<String, String> {
    let output =
        command.output().map_err(|cause| format!("cannot start {:?}: {cause}", command.get_program()))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    String::from_utf8(output.stdout).map_err(text)
}

/// Returns the instructions, allocations and system calls in a profile.
fn parse(profile: &str) -> Option<[f64; 3]> {
    let calls_of = |names: &[&str]| -> Option<f64> {
        let is_named = |line: &str| {
            line.strip_prefix("cfn=")
                .and_then(|it| it.split('@').next())
                .is_some_and(|it| names.contains(&it))
        };
        let calls = profile.lines().zip(profile.lines().skip(1)).filter(|(line, _)| is_named(line));
        calls.map(|(_, next)| next.strip_prefix("calls=")?.split(' ').next()?.parse::<f64>().ok()).sum()
    };
    let allocations = calls_of(&["malloc", "calloc", "realloc", "posix_memalign"])?;
    let mut totals = profile.lines().find_map(|line| line.strip_prefix("totals: "))?.split(' ');
    let instructions = totals.next()?.parse().ok()?;
    // Reading the clock is a system call only under valgrind.
    let system_calls = totals.next()?.parse::<f64>().ok()? - calls_of(&["clock_gettime"])?;
    (allocations > 0.0).then_some([instructions, allocations, system_calls])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_of_the_allocator_count_as_allocations() {
        let profile =
            "cfn=malloc\ncalls=7 0\n0 90\ncfn=free\ncalls=9 0\ncfn=realloc\ncalls=2 0\ntotals: 500 12 3\n";
        assert_eq!(parse(profile), Some([500.0, 9.0, 12.0]));
        assert_eq!(parse("totals: 500 12 3\n"), None, "a profile without symbols must not pass");
    }
}
