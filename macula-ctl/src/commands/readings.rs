//! `history`: chooses the log and the pattern for a site's name or a topic.

use macula::pubsub::spelling::canonical;
use macula_console::api::{Log, Site};

use super::{history, logs, sites};
use crate::cli::{History, LogHistory, Named};
use crate::client::Client;
use crate::error::{CliError, Kind};
use crate::output;

/// The log in which `fleet init` records the sites' messages.
const DEFAULT_LOG: &str = "readings";

pub(crate) async fn print(client: &Client, args: History) -> Result<(), CliError> {
    let History { subject, log, scope, options } = args;
    let of_site = site_pattern(client, &subject).await?;
    let is_site = of_site.is_some();
    let mut pattern = of_site.unwrap_or(subject);
    let name = match log {
        Some(name) => name,
        None => {
            let logs = logs::all(client, &scope).await?;
            if logs.iter().any(|log| log.log == pattern) {
                std::mem::replace(&mut pattern, "#".into())
            } else {
                default_log(&logs)?
            }
        }
    };
    let mut args = LogHistory { named: Named { name, scope }, pattern, options };
    let mut may_be_topic = !args.pattern.contains(['/', '.', '#', '*', '+']);
    if !is_site && args.pattern != "#" && !history::has_match(client, &args).await? {
        let written = args.pattern.clone();
        let prefix = sites::prefix(client).await?;
        let mut is_found = false;
        for pattern in fleet_patterns(&prefix, &written) {
            args.pattern = pattern;
            is_found = history::has_match(client, &args).await?;
            if is_found {
                break;
            }
        }
        may_be_topic &= !is_found;
        if !is_found {
            args.pattern = written;
            output::say(&format!("note: nothing matches; `{prefix}/#` selects the topics of all sites"));
        }
    }
    let LogHistory { named: Named { name, .. }, pattern, .. } = &args;
    if may_be_topic {
        output::say(&format!(
            "warning: no site has the name `{pattern}`, so it is taken for a topic; --since selects a time"
        ));
    }
    output::say(&format!("messages on `{pattern}` in log {name}"));
    history::print(client, &args).await
}

/// Returns the patterns that `written` may stand for in a fleet: a retired site, or a topic as the devices name it.
fn fleet_patterns(prefix: &str, written: &str) -> Vec<String> {
    let [prefix, written] = [prefix, written].map(|it| canonical(it).to_string());
    if written.starts_with(&format!("{prefix}.")) {
        return Vec::new();
    }
    let retired = (!written.contains(['.', '#', '*'])).then(|| format!("{prefix}.{written}.#"));
    retired.into_iter().chain([format!("{prefix}.*.{written}")]).collect()
}

/// Returns the pattern of a site's topics, if `name` is the name or the scope of one.
async fn site_pattern(client: &Client, name: &str) -> Result<Option<String>, CliError> {
    if name.contains(['/', '#', '*', '+']) {
        return Ok(None);
    }
    let sites: Vec<Site> = client.get("/v1/sites?cached=true").await?;
    let find = |is_wanted: &dyn Fn(&str) -> bool| {
        let by_scope = sites.iter().find(|site| site.scope.as_deref().is_some_and(is_wanted));
        let site =
            by_scope.or_else(|| sites.iter().find(|site| site.name.as_deref().is_some_and(is_wanted)))?;
        site.scope.clone().or_else(|| site.name.clone())
    };
    let Some(scope) = find(&|it| it == name).or_else(|| find(&|it| it.eq_ignore_ascii_case(name))) else {
        return Ok(None);
    };
    Ok(Some(format!("{}/{scope}/#", sites::prefix(client).await?)))
}

fn default_log(logs: &[Log]) -> Result<String, CliError> {
    match logs {
        [] => Err(CliError::Local {
            kind: Kind::NotFound,
            message: "there is no log that this node may read".into(),
            hint: Some("`macula_ctl log capture readings 'sites/#'` starts recording".into()),
        }),
        [only] => Ok(only.log.clone()),
        _ if logs.iter().any(|log| log.log == DEFAULT_LOG) => Ok(DEFAULT_LOG.into()),
        _ => Err(CliError::usage(
            format!("there are several logs, and none is named `{DEFAULT_LOG}`"),
            "select one with --log; `macula_ctl log captures` shows what each records",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_may_be_a_retired_site_or_a_devices_topic() {
        assert_eq!(fleet_patterns("sites", "van"), ["sites.van.#", "sites.*.van"]);
        assert_eq!(fleet_patterns("sites", "meter/+"), ["sites.*.meter.*"]);
        assert!(fleet_patterns("sites", "sites/van/meter").is_empty());
    }
}
