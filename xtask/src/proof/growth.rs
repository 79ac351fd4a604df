//! Scaling scenario: compares the CPU time and memory of a job at a typical size and at ten times that size.
//!
//! CPU time is used instead of wall-clock time because it depends little on other load on the machine.

mod drawing;
mod jobs;

use std::path::Path;
use std::time::Duration;

use super::rig::Rig;
use super::usage::Usage;
use crate::figure::Figure;

/// Maximum ratio of cost growth to workload growth. A quadratic cost has a ratio of ten.
const EXCESS_MAX: f64 = 2.0;

/// Noise floor. Smaller measurements are rounded up to it.
const NOISE: Usage = Usage { cpu: Duration::from_millis(50), memory_kib: 1_024 };

/// A dimension that is scaled by a factor of ten.
struct Size {
    name: &'static str,
    usual: usize,
    /// Factor by which the workload grows when the size grows tenfold.
    job_growth: f64,
    job: fn(&Rig, usize) -> Result<Usage, String>,
}

const SIZES: [Size; 7] = [
    // Every member learns about every other member, so the workload is quadratic.
    Size { name: "members (simulated)", usual: 200, job_growth: 100.0, job: jobs::members },
    Size { name: "topics", usual: 1_000, job_growth: 10.0, job: jobs::topics },
    Size { name: "subscriptions", usual: 500, job_growth: 10.0, job: jobs::subscriptions },
    Size {
        name: "persistent subscriptions",
        usual: 300,
        job_growth: 10.0,
        job: jobs::persistent_subscriptions,
    },
    Size { name: "log entries", usual: 5_000, job_growth: 10.0, job: jobs::log_entries },
    Size { name: "MQTT clients", usual: 500, job_growth: 10.0, job: jobs::clients },
    Size { name: "payload bytes", usual: 20_000, job_growth: 10.0, job: jobs::payload },
];

/// The costs of one job at both sizes.
struct Measured {
    size: &'static Size,
    usual: Usage,
    tenfold: Usage,
}

/// Measures the sizes whose name contains `only`, prints a table, and writes a chart to `file`.
pub(super) fn run(rig: &Rig, only: &str, file: &Path) -> Result<Vec<Figure>, String> {
    let sizes: Vec<&'static Size> = SIZES.iter().filter(|size| size.name.contains(only)).collect();
    if sizes.is_empty() {
        return Err(format!(
            "no size matches `{only}`; expected one of {}",
            SIZES.map(|size| size.name).join(", ")
        ));
    }
    println!("  | | size | job | CPU time | | memory | |\n  |---|---|---|---|---|---|---|");
    let mut all = Vec::new();
    for size in sizes {
        let cost = |count| (size.job)(rig, count).map_err(|why| format!("{count} {}: {why}", size.name));
        let measured = Measured { size, usual: cost(size.usual)?, tenfold: cost(size.usual * 10)? };
        println!("  {}", measured.row());
        all.push(measured);
    }
    let written = file.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = written.and_then(|()| std::fs::write(file, drawing::svg(&all)));
    written.map_err(|error| format!("{}: {error}", file.display()))?;
    println!("  chart written to {}", file.display());
    Ok(all.iter().map(Measured::figure).collect())
}

impl Measured {
    /// Returns the factors by which CPU time and memory grew.
    fn growth(&self) -> [f64; 2] {
        let cpu = |usage: Usage| usage.cpu.max(NOISE.cpu).as_secs_f64();
        let memory = |usage: Usage| usage.memory_kib.max(NOISE.memory_kib) as f64;
        [cpu(self.tenfold) / cpu(self.usual), memory(self.tenfold) / memory(self.usual)]
    }

    fn figure(&self) -> Figure {
        let [cpu, memory] = self.growth();
        let limit = self.size.job_growth * EXCESS_MAX;
        let what = format!("{}: growth of CPU time, of memory", self.size.name);
        Figure::new(
            what,
            format!("× {cpu:.1}, × {memory:.1}"),
            format!("at most × {limit}"),
            cpu.max(memory) <= limit,
        )
    }

    /// Formats the measurement as a Markdown table row.
    fn row(&self) -> String {
        let Size { name, usual, job_growth, .. } = self.size;
        let [cpu, memory] = self.growth();
        let both = [self.usual, self.tenfold];
        let [s1, s10] = both.map(|usage| usage.cpu.as_secs_f64());
        let [m1, m10] = both.map(|usage| usage.memory_kib as f64 / 1024.0);
        format!(
            "| {name} | {usual} → {} | × {job_growth} | {s1:.2} → {s10:.2} s | × {cpu:.1} | {m1:.1} → {m10:.1} MiB | × {memory:.1} |",
            usual * 10
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_linear_cost_passes_and_a_quadratic_one_fails() {
        let passes = |[usual, tenfold]: [(u64, u64); 2]| {
            let usage = |(ms, memory_kib)| Usage { cpu: Duration::from_millis(ms), memory_kib };
            Measured { size: &SIZES[1], usual: usage(usual), tenfold: usage(tenfold) }.figure().is_met()
        };
        assert!(passes([(200, 4_000), (2_400, 40_000)]));
        assert!(passes([(0, 0), (100, 2_000)]), "values below the noise floor are rounded up");
        assert!(!passes([(200, 4_000), (20_000, 40_000)]));
        assert!(!passes([(200, 4_000), (2_000, 400_000)]));
    }
}
