//! `ssh`: runs OpenSSH with `forward --stdio` as its connection.

use std::process::Command;

use super::export::{host_names, proxy_command, socket_word};
use super::filter;
use crate::cli::Ssh;
use crate::client::Client;
use crate::commands::{ids, names};
use crate::error::{CliError, Kind};
use crate::{stderr, sys};

pub(crate) async fn ssh(client: &Client, args: &Ssh) -> Result<(), CliError> {
    let (destination, rest) = args.words.split_first().expect("clap requires the site");
    let mut ssh = Command::new("ssh");
    let mut name = destination.as_str();
    if let Some((user, site)) = destination.rsplit_once('@') {
        ssh.args(["-l", user]);
        name = site;
    }
    let id = ids::resolve(client, name).await?.id;
    let sites = filter::all(client, true).await?;
    let host = match sites.iter().find(|site| site.id == id) {
        Some(site) => host_names(site, &sites).remove(0),
        None => format!("{}.macula", names::id_prefix(&id)),
    };
    let program = std::env::current_exe().map_err(CliError::io("the path of this program"))?;
    let proxy = proxy_command(&program.to_string_lossy(), &socket_word(client)?, &id, &args.service);
    ssh.args(["-o", &format!("ProxyCommand={proxy}"), &host]).args(rest);
    stderr::flush();
    let error = sys::program::exec(ssh);
    Err(CliError::Local {
        kind: Kind::Other,
        message: format!("cannot run ssh: {error}"),
        hint: Some(
            "install OpenSSH, or open a port for another client with `macula_ctl forward SITE ssh`".into(),
        ),
    })
}
