//! Reads whole inputs that the user names, with a limit, since a file or a pipe can be endless.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of an input that is kept in memory. It allows for the largest message in UTF-16.
const BYTES_MAX: usize = 2 * macula::pubsub::LARGE_PAYLOAD_BYTES_MAX + 4;

/// Reads `source` to its end, and fails as soon as it exceeds [`BYTES_MAX`].
pub(crate) fn read(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it holds more than {} MiB", BYTES_MAX >> 20),
        ));
    }
    Ok(bytes)
}

pub(crate) fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read(File::open(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_input_is_refused() {
        assert_eq!(read(io::repeat(b'y')).unwrap_err().to_string(), "it holds more than 32 MiB");
        assert_eq!(read(io::repeat(b'y').take(BYTES_MAX as u64)).unwrap().len(), BYTES_MAX);
    }
}
