//! `plugin new`: generates a plugin project from the `celsius` example and a copy of the SDK.
//!
//! `plugin-template/` reaches the SDKs and examples in the repository's `plugins/` through symbolic links,
//! which `cargo package` replaces with the files. `build.rs` resolves them in a checkout without symbolic links.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use macula_plugin::check_plugin_name;

use crate::error::CliError;

/// Language of a new plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Language {
    Rust,
    #[value(name = "assemblyscript")]
    AssemblyScript,
}

/// Writes a project for the plugin `name` into `directory`, creating it if needed, and returns the new files.
///
/// Fails before writing anything if one of the files exists.
pub(crate) fn create(name: &str, language: Language, directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    check_plugin_name(name).map_err(|problem| CliError::usage(problem, "choose another name"))?;
    let templates = match language {
        Language::Rust => RUST,
        Language::AssemblyScript => ASSEMBLYSCRIPT,
    };
    let paths: Vec<_> = templates.iter().map(|(path, _)| directory.join(path)).collect();
    if let Some(existing) = paths.iter().find(|path| path.symlink_metadata().is_ok()) {
        let message = format!("{} already exists", existing.display());
        return Err(CliError::usage(message, "choose another name or directory"));
    }
    for (path, (_, template)) in paths.iter().zip(templates) {
        write_new(path, &render(template, name)).map_err(CliError::io(path.display()))?;
    }
    Ok(paths)
}

macro_rules! template {
    ($($part:expr),+) => {
        include_str!(concat!("../../../plugin-template/", $($part),+))
    };
}

/// Path and template of each file in a Rust project.
const RUST: &[(&str, &str)] = &[
    (".gitignore", "/target\n/*.wasm\n"),
    ("Cargo.toml", template!("rust/project.toml")),
    ("README.md", template!("rust/README.md")),
    ("src/lib.rs", template!(env!("TEMPLATE_RUST_EXAMPLE"), "/lib.rs")),
    ("sdk/Cargo.toml", template!(env!("TEMPLATE_RUST_SDK_MANIFEST"))),
    ("sdk/src/abi.rs", template!(env!("TEMPLATE_RUST_SDK"), "/abi.rs")),
    ("sdk/src/export.rs", template!(env!("TEMPLATE_RUST_SDK"), "/export.rs")),
    ("sdk/src/fake.rs", template!(env!("TEMPLATE_RUST_SDK"), "/fake.rs")),
    ("sdk/src/lib.rs", template!(env!("TEMPLATE_RUST_SDK"), "/lib.rs")),
    ("sdk/src/log.rs", template!(env!("TEMPLATE_RUST_SDK"), "/log.rs")),
    ("sdk/src/message.rs", template!(env!("TEMPLATE_RUST_SDK"), "/message.rs")),
    ("sdk/src/node.rs", template!(env!("TEMPLATE_RUST_SDK"), "/node.rs")),
    ("sdk/src/output.rs", template!(env!("TEMPLATE_RUST_SDK"), "/output.rs")),
    ("sdk/src/settings.rs", template!(env!("TEMPLATE_RUST_SDK"), "/settings.rs")),
    ("sdk/src/state.rs", template!(env!("TEMPLATE_RUST_SDK"), "/state.rs")),
    ("sdk/src/testing.rs", template!(env!("TEMPLATE_RUST_SDK"), "/testing.rs")),
];

/// Path and template of each file in an AssemblyScript project.
const ASSEMBLYSCRIPT: &[(&str, &str)] = &[
    (".gitignore", "/node_modules\n/*.wasm\n"),
    ("package.json", template!("assemblyscript/project.json")),
    ("tsconfig.json", "{ \"extends\": \"assemblyscript/std/assembly.json\", \"include\": [\"**/*.ts\"] }\n"),
    ("README.md", template!("assemblyscript/README.md")),
    ("src/plugin.ts", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_EXAMPLE"), "/plugin.ts")),
    ("src/plugin.test.js", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_EXAMPLE"), "/plugin.test.js")),
    ("sdk/asconfig.json", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_SDK"), "/asconfig.json")),
    ("sdk/index.ts", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_SDK"), "/index.ts")),
    ("sdk/macula.ts", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_SDK"), "/macula.ts")),
    ("sdk/runtime.ts", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_SDK"), "/runtime.ts")),
    ("sdk/testing.js", template!(env!("TEMPLATE_ASSEMBLYSCRIPT_SDK"), "/testing.js")),
    (
        "sdk/wasi_snapshot_preview1.ts",
        template!(env!("TEMPLATE_ASSEMBLYSCRIPT_SDK"), "/wasi_snapshot_preview1.ts"),
    ),
];

fn render(template: &str, name: &str) -> String {
    template
        // In the repository, the AssemblyScript example is one level further from the SDK and has a fixed name.
        .replace("'../../sdk", "'../sdk")
        .replace("'build/celsius.wasm'", "'{{name}}.wasm'")
        .replace("{{name}}", name)
        .replace("{{crate}}", &name.replace('-', "_"))
}

fn write_new(path: &Path, text: &str) -> std::io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    File::create_new(path)?.write_all(text.as_bytes())
}

#[cfg(test)]
#[path = "new_test.rs"]
mod tests;
