//! `completions` and `man`: files generated from the command-line definition.

use std::path::Path;

use clap_complete::Shell;
use serde_json::json;

use crate::cli::Cli;
use crate::error::CliError;
use crate::output;

pub(crate) fn completions(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::definition(), "macula_ctl", &mut script);
    output::print(with_sites(shell, &String::from_utf8_lossy(&script)).trim_end())
}

/// Extends clap's script, so that it also offers the names of sites.
fn with_sites(shell: Shell, script: &str) -> String {
    let wrapper = match shell {
        Shell::Bash => include_str!("generate/sites.bash"),
        Shell::Zsh => include_str!("generate/sites.zsh"),
        Shell::Fish => return format!("{script}\n{}", include_str!("generate/sites.fish")),
        _ => return script.to_owned(),
    };
    script.replacen("_macula_ctl() {", &format!("{wrapper}\n_macula_ctl_syntax() {{"), 1)
}

pub(crate) fn man(directory: &Path) -> Result<(), CliError> {
    let shown = directory.display().to_string();
    std::fs::create_dir_all(directory).map_err(CliError::io(&shown))?;
    clap_mangen::generate_to(Cli::manual(), directory).map_err(CliError::io(&shown))?;
    output::done(&json!({ "directory": shown }), &format!("man pages written to {shown}"))
}
