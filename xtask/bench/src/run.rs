//! Runs one case, alternating between Macula and the baseline.

use crate::case::{Case, Load};
use crate::child::Child;
use crate::outcome::Outcome;
use crate::protocol::{SinkReport, SourceReport};
use crate::role::Stack;

/// Number and duration of the runs.
pub(crate) struct Plan {
    pub(crate) runs: usize,
    pub(crate) seconds: f64,
    /// Whether to compare Macula with and without a policy, instead of with raw QUIC.
    pub(crate) policy: bool,
}

/// A Macula run and the baseline run that followed it.
pub(crate) struct Pair {
    pub(crate) ours: Outcome,
    /// `None` for cases without a baseline.
    pub(crate) raw: Option<Outcome>,
}

pub(crate) fn measure(case: &Case, plan: &Plan) -> Result<Vec<Pair>, String> {
    let (ours, other) =
        if plan.policy { (Stack::Policy, Stack::Macula) } else { (Stack::Macula, Stack::Raw) };
    let pair = |_| {
        let ours = run(case, ours, plan.seconds)?;
        let raw = match case.load {
            Load::Idle => None,
            _ => Some(run(case, other, plan.seconds)?),
        };
        Ok(Pair { ours, raw })
    };
    (0..plan.runs).map(pair).collect()
}

pub(crate) fn run(case: &Case, stack: Stack, seconds: f64) -> Result<Outcome, String> {
    let text = serde_json::to_string(case).map_err(|error| error.to_string())?;
    let arguments = |role: &str, more: &[String]| {
        let common = [role, "--case", &text, "--stack", stack.name()].map(str::to_owned);
        [&common, more].concat()
    };
    let sinks = match case.load {
        Load::Publish { subscribers, .. } => subscribers,
        Load::Call { .. } | Load::Idle => 1,
    };
    let mut sinks =
        (0..sinks).map(|_| Child::start(&arguments("sink", &[]))).collect::<Result<Vec<_>, _>>()?;
    let addrs = sinks.iter_mut().map(Child::line).collect::<Result<Vec<_>, _>>()?;
    let mut more: Vec<String> = vec!["--seconds".into(), seconds.to_string()];
    more.extend(addrs.into_iter().flat_map(|addr| ["--to".into(), addr]));
    let mut source = Child::start(&arguments("source", &more))?;
    source.line()?;
    source.go()?;
    let source_report: SourceReport = source.figures()?;
    let sink_report = sinks.iter_mut().map(|sink| {
        sink.go()?;
        sink.figures()
    });
    let sink_report: Vec<SinkReport> = sink_report.collect::<Result<_, String>>()?;
    Ok(Outcome::of(case, &source_report, &sink_report))
}
