//! Validation of a plugin's name and options.

use std::time::Duration;

use macula::Name;
use macula::config::Tag;
use macula::plugin::PluginSpec;
use macula::pubsub::Pattern;
use macula::pubsub::spelling::canonical;

use crate::sandbox::{Fault, Handler, Module, is_reserved};

const NAME_BYTES_MAX: usize = 48;
const NAMES_MAX: usize = 64;
const INTERVAL_MS: std::ops::RangeInclusive<u64> = 10..=366 * 86_400_000;

/// Maximum size of the options as JSON. A deployment holds two sets of them, and must fit into a shared value.
const SPEC_BYTES_MAX: usize = 30 << 10;

/// The parsed options that connect a plugin to the mesh.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bindings {
    pub(crate) on: Vec<Pattern>,
    pub(crate) serve: Vec<Name>,
    pub(crate) validate: Vec<Pattern>,
    pub(crate) every: Option<Duration>,
    pub(crate) errors: Option<Name>,
}

impl Bindings {
    pub(crate) fn parse(spec: &PluginSpec) -> Result<Self, String> {
        let bytes = serde_json::to_vec(spec).map_or(usize::MAX, |json| json.len());
        if bytes > SPEC_BYTES_MAX {
            return Err(format!(
                "the settings and options have {bytes} bytes, and the limit is {SPEC_BYTES_MAX}"
            ));
        }
        if spec.on.len() + spec.serve.len() + spec.validate.len() > NAMES_MAX {
            return Err(format!("a plugin can have at most {NAMES_MAX} patterns and procedures"));
        }
        for (name, value) in &spec.tags {
            format!("{name}={value}").parse::<Tag>().map_err(|error| format!("invalid tag: {error}"))?;
        }
        check_combination(spec).map_err(String::from)?;
        let mut serve: Vec<Name> =
            spec.serve.iter().map(|name| parse_name(name)).collect::<Result<_, _>>()?;
        serve.sort_unstable();
        serve.dedup();
        Ok(Self {
            on: parse_patterns(&spec.on)?,
            serve,
            validate: parse_patterns(&spec.validate)?,
            every: spec.every_ms.map(Duration::from_millis),
            errors: spec.errors.as_deref().map(parse_name).transpose()?,
        })
    }

    /// Checks that `module` has a handler for each input.
    pub(crate) fn check_handlers(&self, module: &Module) -> Result<(), Fault> {
        let handlers = [
            (Handler::Message, !self.on.is_empty()),
            (Handler::Call, !self.serve.is_empty()),
            (Handler::Tick, self.every.is_some()),
            (Handler::Validate, !self.validate.is_empty()),
        ];
        handlers
            .into_iter()
            .filter(|(_, is_used)| *is_used)
            .try_for_each(|(handler, _)| module.require(handler))
    }
}

fn check_combination(spec: &PluginSpec) -> Result<(), &'static str> {
    if spec.on.is_empty() && spec.serve.is_empty() && spec.validate.is_empty() && spec.every_ms.is_none() {
        return Err("the plugin has no input: use `--on`, `--serve`, `--validate` or `--every`");
    }
    if spec.on.is_empty() && (spec.durable || spec.local || spec.errors.is_some()) {
        return Err("`--durable`, `--local` and `--errors` apply to messages, so they need `--on`");
    }
    if spec.single && (spec.local || !spec.validate.is_empty()) {
        return Err(
            "`--local` and `--validate` concern each node's own messages, so they exclude `--single`",
        );
    }
    if spec.every_ms.is_some_and(|every| !INTERVAL_MS.contains(&every)) {
        return Err("the interval of `--every` must be between 10 ms and 366 days");
    }
    Ok(())
}

fn parse_patterns(patterns: &[String]) -> Result<Vec<Pattern>, String> {
    patterns
        .iter()
        .map(|text| canonical(text).parse().map_err(|error| format!("invalid pattern: {error}")))
        .collect()
}

fn parse_name(text: &str) -> Result<Name, String> {
    let name: Name = canonical(text).parse().map_err(|error| format!("invalid name: {error}"))?;
    if is_reserved(&name) {
        return Err(format!("`{text}` starts with `$`, and such names are reserved"));
    }
    Ok(name)
}

/// Checks a plugin's name, which becomes part of file names and topics.
///
/// # Errors
/// A description of the valid names, if it is not.
pub fn check_plugin_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '_' | '-');
    if name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(is_allowed)
    {
        return Ok(());
    }
    Err(format!(
        "invalid plugin name `{:.64}`: use up to {NAME_BYTES_MAX} of a-z, 0-9, `_` and `-`, starting with a letter",
        name.escape_debug().to_string()
    ))
}
