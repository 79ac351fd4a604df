//! Files in which a node keeps what it knows. They are replaced in one step, and moved aside when they are damaged: a node has to start
//! without them as well.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

pub(crate) use macula_transport::file::replace_own as replace;

/// What `read` makes of a file with this content; `None` if there is none. One that is too long, or of which `read` says what is wrong, is
/// moved aside with a warning. Blocks for as long as the disk takes.
pub(crate) fn load<T, E: Display>(
    path: &Path,
    content: &'static str,
    bytes_max: u64,
    read: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Option<T> {
    let mut bytes = Vec::new();
    let opened = File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes));
    match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the file with {content}; starting without it");
            return None;
        }
        Ok(_) => {}
    }
    let read = if bytes.len() as u64 > bytes_max {
        Err(format!("it has more than {bytes_max} bytes"))
    } else {
        read(&bytes).map_err(|error| error.to_string())
    };
    read.inspect_err(|error| {
        let aside = beside(path, ".broken");
        let moved = fs::rename(path, &aside).is_ok();
        tracing::warn!(
            path = %path.display(), %error, aside = %aside.display(), moved,
            "the file with {content} is damaged; starting without it"
        );
    })
    .ok()
}

fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut beside = path.as_os_str().to_owned();
    beside.push(ending);
    beside.into()
}
