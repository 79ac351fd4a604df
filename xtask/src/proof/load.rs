//! Load scenarios: throughput between real nodes, and large simulated meshes.

use std::time::Duration;

use serde_json::Value;

use super::rig::Rig;
use crate::figure::Figure;

const MESSAGES: usize = 1_000_000;
const CALLS: usize = 200_000;

/// Limit on the simulated time for a membership update to reach every member.
const DISSEMINATION_MAX: Duration = Duration::from_secs(60);

pub(super) fn messages(rig: &Rig) -> Result<Vec<Figure>, String> {
    let result = bench(rig, &["pubsub", "--size", "256", "--messages", &MESSAGES.to_string()])?;
    Ok(vec![
        Figure::at_least(
            "messages of 256 B a second, from one node to another",
            result("delivered_per_second"),
            10_000,
        ),
        Figure::all("messages delivered", result("delivered") as usize, MESSAGES),
    ])
}

pub(super) fn calls(rig: &Rig) -> Result<Vec<Figure>, String> {
    let result = bench(rig, &["rpc", "--size", "64", "--in-flight", "64", "--calls", &CALLS.to_string()])?;
    Ok(vec![
        Figure::at_least(
            "calls of 64 B a second, from one node to another",
            result("answered_per_second"),
            5_000,
        ),
        Figure::all("calls answered", result("answered") as usize, CALLS),
    ])
}

pub(super) fn hops(rig: &Rig) -> Result<Vec<Figure>, String> {
    let run = rig.simulate("lookup", 10_000)?;
    let figure = |label: &str| {
        let hops = run.number(label)?;
        Ok(Figure::new(label, hops, "fewer than 5", hops > 0.0 && hops < 5.0))
    };
    ["hops of a lookup, on average", "hops of a lookup, at most"].into_iter().map(figure).collect()
}

pub(super) fn members(rig: &Rig) -> Result<Vec<Figure>, String> {
    let known = rig.simulate("join", 1_000)?.number("after the last start: all known")?;
    let crash = rig.simulate("crash-loss", 1_000)?;
    let confirmed = crash.number("confirmation, by everybody")?;
    Ok(vec![
        Figure::within(
            "time from the last start until all know all 1,000",
            Duration::from_secs_f64(known),
            DISSEMINATION_MAX,
        ),
        Figure::at_least("fault: members killed at once, with 5 % loss", crash.number("killed")? as u64, 50),
        Figure::within(
            "time until all others know every death",
            Duration::from_secs_f64(confirmed),
            DISSEMINATION_MAX,
        ),
    ])
}

/// Runs `macula_ctl bench` on a private mesh. Returns a lookup function for its results, which yields 0 for a
/// missing field.
fn bench(rig: &Rig, arguments: &[&str]) -> Result<impl Fn(&str) -> u64 + use<>, String> {
    let printed = rig.ctl(&[&["bench"], arguments, &["--alone", "-o", "json"]].concat())?;
    let result: Value = serde_json::from_str(&printed).map_err(|error| format!("{error}: {printed}"))?;
    Ok(move |name: &str| result[name].as_f64().unwrap_or(0.0) as u64)
}
