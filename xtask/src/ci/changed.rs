//! `cargo xtask check`: the quick steps of `ci`, for the crates that have changed.

use std::collections::BTreeSet;
use std::path::Path;

use super::steps;
use crate::command::{git, output};
use crate::tidy::metadata::{Package, packages};

/// Paths outside the crates that affect how all of them are built.
const WORKSPACE_FILES: [&str; 4] = ["Cargo.toml", "Cargo.lock", "clippy.toml", ".cargo"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Check the crates that differ from this commit
    #[arg(default_value = "HEAD")]
    commit: String,
    /// Continue after a failed step, and report all failures at the end
    #[arg(long)]
    keep_going: bool,
}

pub(crate) fn run(root: &Path, options: &Options) -> Result<(), String> {
    let packages = packages(root)?;
    let files = changed_files(root, &options.commit)?;
    let changed = affected(&packages, &files);
    let mut all = vec![steps::format(), steps::tidy()];
    if changed.is_empty() {
        println!("no crate differs from {}", options.commit);
    } else {
        let selection: Vec<_> = changed.iter().map(|name| format!("--package={name}")).collect();
        all.push(steps::clippy(&selection).step("clippy"));
        all.push(steps::build(&selection));
        all.push(steps::tests(steps::has_nextest(root), &selection, "quick"));
    }
    steps::run(root, all, options.keep_going).finish("check")
}

/// Returns the files that differ from `commit`, including deleted and untracked ones.
fn changed_files(root: &Path, commit: &str) -> Result<Vec<String>, String> {
    let diff = ["diff", "-z", "--name-only", "--no-renames", "--relative", "--end-of-options", commit, "--"];
    let tracked = output(git(root, &diff))?;
    let untracked = output(git(root, &["ls-files", "-z", "--others", "--exclude-standard"]))?;
    Ok((tracked + &untracked).split_terminator('\0').map(str::to_owned).collect())
}

/// Returns the names of the packages that `files` belong to.
fn affected<'a>(packages: &'a [Package], files: &[String]) -> BTreeSet<&'a str> {
    let files = || files.iter().map(Path::new);
    if files().any(|file| WORKSPACE_FILES.iter().any(|shared| file.starts_with(shared))) {
        return packages.iter().map(|package| package.name.as_str()).collect();
    }
    let owner = |file: &Path| {
        let enclosing = packages.iter().filter(|package| file.starts_with(&package.directory));
        enclosing.max_by_key(|package| package.directory.components().count())
    };
    files().filter_map(owner).map(|package| package.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::workspace_root;

    fn affected_by(files: &[&str]) -> Vec<String> {
        let packages = packages(&workspace_root()).unwrap();
        let files: Vec<_> = files.iter().map(|&file| file.to_owned()).collect();
        affected(&packages, &files).into_iter().map(str::to_owned).collect()
    }

    #[test]
    fn a_file_belongs_to_the_innermost_package() {
        assert_eq!(affected_by(&["macula-rpc/src/lib.rs", "macula-rpc/Cargo.toml"]), ["macula-rpc"]);
        assert_eq!(affected_by(&["xtask/sim/src/lib.rs", "macula/src/lib.rs"]), ["macula", "macula-sim"]);
        assert_eq!(affected_by(&["xtask/src/main.rs", "docs/reference/mqtt.md"]), ["xtask"]);
        assert!(affected_by(&["README.md", "plugins/Cargo.toml"]).is_empty());
    }

    #[test]
    fn workspace_files_affect_every_package() {
        let all = packages(&workspace_root()).unwrap().len();
        for file in ["Cargo.lock", ".cargo/config.toml"] {
            assert_eq!(affected_by(&[file]).len(), all, "{file}");
        }
    }
}
