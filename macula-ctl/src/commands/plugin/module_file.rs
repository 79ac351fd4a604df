//! Reads a WebAssembly module from a file.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use macula::plugin::MODULE_BYTES_MAX;

use crate::error::CliError;

/// The first bytes of every module in the binary format.
const MAGIC: &[u8] = b"\0asm";

const BUILD_HINT: &str =
    "pass the .wasm file that the plugin's build produces; its README.md has the command";

/// Returns the content of `path`, after checking its size and format.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    let invalid =
        |problem: String, hint: &str| CliError::usage(format!("{}: {problem}", path.display()), hint);
    let mut module = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MODULE_BYTES_MAX as u64 + 1).read_to_end(&mut module))
        .map_err(|error| invalid(error.to_string(), BUILD_HINT))?;
    if !module.starts_with(MAGIC) {
        let is_text_format = path.extension().is_some_and(|extension| extension == "wat");
        let hint =
            if is_text_format { "convert it to the binary format with `wat2wasm`" } else { BUILD_HINT };
        return Err(invalid("not a binary WebAssembly module".into(), hint));
    }
    if module.len() > MODULE_BYTES_MAX {
        let problem = format!("the module is larger than {} MiB", MODULE_BYTES_MAX >> 20);
        return Err(invalid(problem, "build it in release mode, without debug information"));
    }
    Ok(module)
}
