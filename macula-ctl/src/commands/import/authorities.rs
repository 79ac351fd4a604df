//! Converts a CA file and an OpenSSL CA directory to a single file.

use std::path::PathBuf;

use super::conf::{self, Section};
use super::conversion::Conversion;
use super::directive::LineError;
use crate::error::CliError;

/// The certificate authorities that a listener or bridge trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Authorities {
    pub(super) file: Option<PathBuf>,
    pub(super) directory: Option<PathBuf>,
}

impl Authorities {
    /// Takes the directives `{prefix}cafile` and `{prefix}capath`. Returns `None` if there are neither.
    pub(super) fn take(section: &mut Section, prefix: &str) -> Result<Option<Self>, LineError> {
        let file = section.take_path(&format!("{prefix}cafile"))?;
        let directory = section.take_path(&format!("{prefix}capath"))?;
        Ok((file.is_some() || directory.is_some()).then_some(Self { file, directory }))
    }

    /// Lists the files that contain the certificates.
    pub(super) fn files(&self) -> Result<Vec<PathBuf>, CliError> {
        let Some(directory) = &self.directory else { return Ok(self.file.iter().cloned().collect()) };
        // OpenSSL trusts only the files that `openssl rehash` names, such as `5ad8a5d6.0`.
        let is_hashed = |name: &str| {
            name.split_once('.').is_some_and(|(hash, number)| {
                hash.len() == 8 && u32::from_str_radix(hash, 16).is_ok() && number.parse::<u32>().is_ok()
            })
        };
        let mut files = conf::list(directory)?;
        files.retain(|file| file.file_name().is_some_and(|name| is_hashed(&name.to_string_lossy())));
        files.sort();
        Ok(self.file.iter().cloned().chain(files).collect())
    }

    /// Returns a file that contains all certificates. It is generated as `name` if there is a directory.
    pub(super) fn bundle(
        &self,
        name: &str,
        conversion: &mut Conversion,
    ) -> Result<Option<PathBuf>, CliError> {
        let Some(directory) = &self.directory else { return Ok(self.file.clone()) };
        let mut bundle = String::new();
        for file in self.files()? {
            bundle += &conf::read_text(&file)?;
            bundle.push('\n');
        }
        if bundle.is_empty() {
            let message = format!("{} contains no certificate under a hashed name", directory.display());
            return Err(CliError::usage(message, "run `openssl rehash` on that directory and import again"));
        }
        Ok(Some(conversion.add_file(name, bundle, false)))
    }
}
