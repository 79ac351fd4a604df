//! `sites export`: prints an SSH configuration or an Ansible inventory.
//!
//! Sites choose their own names and tags. Commands therefore contain only ids, names get a suffix so that none can stand for
//! another host, and tags become group names instead of variables, which Ansible would evaluate as templates.

use std::collections::{BTreeMap, BTreeSet};

use macula_console::api::Site;
use serde_json::{Value, json};

use super::filter;
use crate::cli::{SitesExport, SitesExportFormat};
use crate::client::Client;
use crate::commands::names;
use crate::error::CliError;
use crate::output;
use crate::sys::file::shell_word;

pub(super) async fn export(client: &Client, args: &SitesExport) -> Result<(), CliError> {
    let all = filter::all(client, !args.filter.problems).await?;
    let socket = socket_word(client)?;
    let proxy = |site: &Site| proxy_command("macula_ctl", &socket, &site.id, &args.service);
    let hosts = args.filter.targets(&all)?.into_iter().map(|site| (host_names(site, &all), site));
    match args.format {
        SitesExportFormat::Ssh => {
            let sections = hosts
                .map(|(hosts, site)| format!("Host {}\n    ProxyCommand {}\n", hosts.join(" "), proxy(site)));
            output::print(sections.collect::<Vec<_>>().join("\n").trim_end())
        }
        SitesExportFormat::Ansible => {
            let mut inventory = Value::Null;
            let ambiguous =
                ambiguous_groups(all.iter().filter(|site| site.state != "revoked").map(|site| &site.tags));
            for (mut hosts, site) in hosts {
                let host = hosts.remove(0);
                let arguments = format!("-o {}", shell_word(&format!("ProxyCommand={}", proxy(site))));
                inventory["macula"]["hosts"][&host] =
                    json!({ "ansible_ssh_common_args": arguments, "macula_id": site.id });
                for (name, value) in &site.tags {
                    let mut group = group_name(name, value);
                    if ambiguous.contains(&group) {
                        let exact = exact_group_name(name, value);
                        if inventory.get(&exact).is_none() {
                            output::say(&format!(
                                "warning: `{group}` would mix different tags; one of them is `{exact}`"
                            ));
                        }
                        group = exact;
                    }
                    inventory[group]["hosts"][&host] = Value::Null;
                }
            }
            output::print(&format!("{inventory:#}"))
        }
    }
}

/// Returns the absolute path of the admin socket, quoted for a shell.
pub(super) fn socket_word(client: &Client) -> Result<String, CliError> {
    let socket = std::path::absolute(client.socket()).map_err(CliError::io("the admin socket"))?;
    Ok(shell_word(&socket.to_string_lossy()))
}

/// Returns the value of OpenSSH's `ProxyCommand` for a service of the site `id`.
pub(super) fn proxy_command(program: &str, socket_word: &str, id: &str, service: &str) -> String {
    let program = shell_word(program);
    let service = shell_word(service);
    // OpenSSH expands `%` before it passes the command to a shell.
    format!("{program} --node {socket_word} forward --stdio {id} {service}").replace('%', "%%")
}

/// Returns whether a name needs no quotes, and cannot be taken for an option.
pub(super) fn is_plain_name(name: &str) -> bool {
    name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
}

/// Returns the usual Ansible group of a tag, which is the same for `zone=eu-west` and `zone.eu=west`.
fn group_name(name: &str, value: &str) -> String {
    format!("tag_{name}_{value}").replace(|it: char| !it.is_alphanumeric(), "_")
}

/// Returns a group that no other tag has, such as `tagx_zone__eu_2dwest`.
fn exact_group_name(name: &str, value: &str) -> String {
    let escape = |text: &str| -> String {
        let spell = |byte: u8| {
            if byte.is_ascii_alphanumeric() { char::from(byte).into() } else { format!("_{byte:02x}") }
        };
        text.bytes().map(spell).collect()
    };
    format!("tagx_{}__{}", escape(name), escape(value))
}

/// Returns the usual groups that several different tags would share.
fn ambiguous_groups<'a>(sites: impl Iterator<Item = &'a BTreeMap<String, String>>) -> BTreeSet<String> {
    let mut seen = BTreeMap::new();
    let mut ambiguous = BTreeSet::new();
    for tags in sites {
        for (name, value) in tags {
            let exact = exact_group_name(name, value);
            if seen.insert(group_name(name, value), exact.clone()).is_some_and(|other| other != exact) {
                ambiguous.insert(group_name(name, value));
            }
        }
    }
    ambiguous
}

/// Returns `SCOPE.macula` and `NAME.macula`, without those that are ambiguous, or could be taken for an option or an id.
/// The id stands in if neither remains.
pub(super) fn host_names(site: &Site, all: &[Site]) -> Vec<String> {
    let others = || all.iter().filter(|other| other.id != site.id && other.state != "revoked");
    let is_same = |name: &str, other: Option<&String>| other.is_some_and(|it| it.eq_ignore_ascii_case(name));
    let scope = site.scope.as_deref().filter(|scope| !others().any(|it| is_same(scope, it.scope.as_ref())));
    let chosen = site.name.as_deref().filter(|name| {
        let is_rival = |other: &Site| {
            is_same(name, other.name.as_ref())
                || other.scope != site.scope && is_same(name, other.scope.as_ref())
        };
        scope != Some(name) && !others().any(is_rival)
    });
    let is_usable = |name: &&str| {
        is_plain_name(name) && !others().any(|other| names::id_prefix(&other.id).eq_ignore_ascii_case(name))
    };
    let mut hosts: Vec<_> =
        scope.into_iter().chain(chosen).filter(is_usable).map(|name| format!("{name}.macula")).collect();
    if hosts.is_empty() {
        hosts.push(format!("{}.macula", names::id_prefix(&site.id)));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_tags_never_share_a_group() {
        let alike = [("zone", "eu-west"), ("zone", "eu.west"), ("zone", "eu_west"), ("zone_eu", "west")];
        let tags = alike.into_iter().chain([("kind", "mini-van"); 2]);
        let sites: Vec<_> =
            tags.map(|(name, value)| BTreeMap::from([(name.to_owned(), value.to_owned())])).collect();
        assert_eq!(Vec::from_iter(ambiguous_groups(sites.iter())), ["tag_zone_eu_west"]);
        assert_eq!(
            alike.map(|(name, value)| exact_group_name(name, value)),
            ["tagx_zone__eu_2dwest", "tagx_zone__eu_2ewest", "tagx_zone__eu_5fwest", "tagx_zone_5feu__west"]
        );
    }
}
