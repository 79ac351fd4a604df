//! Process state.

use winapi_util::sysinfo::{ComputerNameKind, get_computer_name};

use crate::sys::system_info;
pub(crate) use crate::sys::system_info::facts;

/// Returns whether the process `id` no longer exists.
pub(crate) fn has_exited(id: u32) -> bool {
    system_info::inspect(id, |_| ()).is_none()
}

/// Returns the likely reason why a process does not respond, and a suggested fix.
pub(crate) fn explain_hang(pid: Option<u32>) -> (String, String) {
    let shown = pid.map_or_else(|| "PID".into(), |pid| pid.to_string());
    ("hangs or is suspended".into(), format!("`taskkill /F /PID {shown}` terminates it"))
}

/// Does nothing, because Windows has no limit on handles that a node could reach.
pub(crate) fn raise_open_files() {}

pub(crate) fn host_name() -> String {
    get_computer_name(ComputerNameKind::DnsHostname).unwrap_or_default().to_string_lossy().into_owned()
}
