//! Test sizes that differ between a regular run and `cargo xtask proof tests`.

/// The environment variable that selects the full sizes.
pub const FULL_SIZE: &str = "MACULA_FULL_SIZE";

/// Returns `full` if [`FULL_SIZE`] is set, and `regular` otherwise.
///
/// Use it for the number of seeds or nodes of an expensive test. The regular size must still detect the bugs that the
/// test is meant to detect.
pub fn scaled<T>(regular: T, full: T) -> T {
    if std::env::var_os(FULL_SIZE).is_some() { full } else { regular }
}
