//! Generates a new project from the default template or from an example.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::crates::Source;

const MAIN: &str = include_str!("../../../template/src/main.rs");
const README: &str = include_str!("../../../template/README.md");

/// Attribute with which the examples include their shared module. Generated projects get a copy instead.
const SHARED_MODULE: &str = "#[path = \"../shared/typed.rs\"]\n";

/// Names that clash with a dependency or with one of Cargo's output directories.
const RESERVED: [&str; 10] =
    ["test", "core", "std", "alloc", "macula", "tokio", "build", "deps", "examples", "incremental"];

pub(crate) fn create(path: &Path, example: Option<&str>, source: &Source) -> Result<(), String> {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    check_name(name)?;
    fs::create_dir_all(path.parent().unwrap_or(path))
        .and_then(|()| fs::create_dir(path))
        .map_err(failed(path))?;
    let project = crate::sys::canonicalize(path).map_err(failed(path))?;
    write(&project.join(".gitignore"), "/target\n")?;
    write(&project.join("Cargo.toml"), &manifest(name, example.is_some(), source))?;
    if let Some(versions) = source.versions() {
        write(&project.join("Cargo.lock"), &versions)?;
    }
    write(&project.join("src/main.rs"), MAIN)?;
    if let Some(example) = example {
        if let Err(problem) = copy_example(example, &project) {
            let _ = fs::remove_dir_all(&project);
            return Err(problem);
        }
    } else {
        write(&project.join("README.md"), &README.replace("{{name}}", name))?;
    }
    println!("created {}: see its README.md for how to run it", path.display());
    if matches!(source, Source::Registry) {
        println!(
            "note: the project uses Macula from the package registry; pass `--source DIR` to use a checkout"
        );
    }
    Ok(())
}

/// Validates a project name, which is also used for the node and its files.
fn check_name(name: &str) -> Result<(), String> {
    let is_spelt_well = name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '_'));
    let why = if !is_spelt_well {
        "use lower-case letters, digits, `-` and `_`"
    } else if RESERVED.contains(&name) || name.starts_with("macula-") {
        "the name is reserved by Rust, cargo or a dependency"
    } else {
        return Ok(());
    };
    Err(format!("`{name}` is not a valid project name: {why}"))
}

fn manifest(name: &str, is_example: bool, source: &Source) -> String {
    let more = match is_example {
        true => "clap = { version = \"4\", features = [\"derive\"] }\nserde = { version = \"1\", features = [\"derive\"] }\nserde_json = \"1\"\n".to_owned(),
        false => source.dependency("macula-console", &[]),
    };
    let tests = match is_example {
        true => String::new(),
        false => format!("\n[dev-dependencies]\n{}", source.dependency("macula", &["testing"])),
    };
    format!(
        "[package]\nname = \"{name}\"\nversion = \"0.1.0\"\nedition = \"2024\"\n\n[dependencies]\n{}{more}\
         tokio = {{ version = \"1\", features = [\"full\"] }}\n{tests}\n# Not part of a workspace around it.\n[workspace]\n",
        source.dependency("macula", &[]),
    )
}

/// Copies an example from the `macula` crate into the project.
fn copy_example(name: &str, project: &Path) -> Result<(), String> {
    let examples = macula_of(project)?.join("examples");
    let from = examples.join(name);
    let known = names(&examples)?;
    if !known.iter().any(|known| known == name) {
        return Err(format!("there is no example `{name}`, only {}", known.join(", ")));
    }
    for entry in fs::read_dir(&from).map_err(failed(&from))? {
        let file = entry.map_err(failed(&from))?.path();
        let Some(name_of_file) = file.file_name().and_then(|name| name.to_str()) else { continue };
        let text = || fs::read_to_string(&file).map_err(failed(&file));
        if name_of_file == "README.md" {
            write(&project.join(name_of_file), &adapt_readme(&text()?, name))?;
        } else if name_of_file.ends_with(".sh") {
            // Copy first to preserve the executable bit.
            let script = project.join(name_of_file);
            fs::copy(&file, &script).map_err(failed(&file))?;
            let program = project.file_name().unwrap_or_default().to_string_lossy();
            write(&script, &adapt_script(&text()?, name, &program))?;
        } else if name_of_file.ends_with(".rs") {
            let text = text()?;
            if text.contains(SHARED_MODULE) {
                let shared = examples.join("shared/typed.rs");
                let module = fs::read_to_string(&shared).map_err(failed(&shared))?;
                write(&project.join("src/typed.rs"), &module)?;
            }
            write(&project.join("src").join(name_of_file), &text.replace(SHARED_MODULE, ""))?;
        }
    }
    Ok(())
}

/// Lists the examples that can become a project: the programs that have a README.
fn names(examples: &Path) -> Result<Vec<String>, String> {
    let entries = fs::read_dir(examples).map_err(failed(examples))?.filter_map(Result::ok);
    let programs =
        entries.filter(|entry| ["main.rs", "README.md"].iter().all(|file| entry.path().join(file).is_file()));
    let mut names: Vec<_> = programs.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    Ok(names)
}

/// Asks Cargo for the directory of the project's `macula` dependency.
fn macula_of(project: &Path) -> Result<PathBuf, String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["metadata", "--format-version", "1"]).current_dir(project).stderr(Stdio::inherit());
    let known = command.output().map_err(|cause| format!("cannot run cargo: {cause}"))?;
    let metadata: Value = serde_json::from_slice(&known.stdout)
        .map_err(|_| "cargo cannot find the crate `macula`; see its output above".to_owned())?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let manifest = packages
        .filter(|package| package["name"] == "macula")
        .find_map(|package| package["manifest_path"].as_str());
    let folder = manifest.and_then(|manifest| Path::new(manifest).parent());
    folder
        .map(Path::to_path_buf)
        .ok_or_else(|| "cargo did not report the location of the crate `macula`".to_owned())
}

/// Adapts an example's README to a standalone project by rewriting commands and removing relative links.
fn adapt_readme(readme: &str, example: &str) -> String {
    let text = readme.replace(&format!(" -p macula --example {example}"), "");
    let text = text.replace(&format!("$ macula/examples/{example}/"), "$ ./");
    let mut parts = text.split("](../");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        let (before, label) = text.rsplit_once('[').unwrap_or((&text, ""));
        let after = part.split_once(')').map_or("", |(_, after)| after);
        format!("{before}{label}{after}")
    })
}

/// Adapts an example's script to build and run the project's executable.
fn adapt_script(script: &str, example: &str, program: &str) -> String {
    let text = script.replace(&format!(" -p macula --example {example}"), "");
    text.replace(&format!("/examples/{example}"), &format!("/{program}"))
}

fn write(file: &Path, text: &str) -> Result<(), String> {
    let folder = file.parent().unwrap_or(file);
    fs::create_dir_all(folder).and_then(|()| fs::write(file, text)).map_err(failed(file))
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |cause| format!("{}: {cause}", path.display())
}

#[cfg(test)]
#[path = "template_test.rs"]
mod tests;
