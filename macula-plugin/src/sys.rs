//! Thread priorities, which differ between operating systems.

/// Lets the node's threads take precedence over the current one. On other systems than Linux, `nice` would apply to
/// the whole process, so this does nothing there.
pub(crate) fn lower_thread_priority() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::nice(5);
}
