//! Identifies the machine on which a node runs.

use std::fs;
use std::path::Path;

use crate::sys;

/// The host name and the hardware of a machine. Both are unknown on other systems than Linux.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Machine {
    /// The host name in lower case and without its domain, if that is a valid node name.
    pub host_name: Option<String>,
    /// The board's serial number, or else the permanent addresses of its network adapters.
    pub hardware_ids: Vec<String>,
}

impl Machine {
    /// Describes a simulated machine.
    pub fn new(host_name: &str, hardware_id: &str) -> Self {
        Self { host_name: Some(host_name.into()), hardware_ids: vec![hardware_id.into()] }
    }

    /// Describes this machine.
    pub fn read() -> Self {
        let first_of = |files: &[&str]| files.iter().find_map(|file| read_line(Path::new(file)));
        let host_name = first_of(sys::HOST_NAME_FILES)
            .and_then(|name| Some(name.split('.').next()?.to_ascii_lowercase()))
            .filter(|name| macula_membership::names::check_name(name).is_ok());
        // Some vendors give all their adapters one address, so a serial number is more reliable.
        let hardware_ids = match first_of(sys::SERIAL_FILES) {
            Some(serial) => vec![serial],
            None => permanent_addresses(Path::new(sys::ADAPTERS_DIR)),
        };
        Self { host_name, hardware_ids }
    }
}

/// Leaves out virtual adapters and random addresses, which may change at each start.
fn permanent_addresses(adapters: &Path) -> Vec<String> {
    let mut addresses = Vec::new();
    for adapter in fs::read_dir(adapters).into_iter().flatten().flatten() {
        let adapter = adapter.path();
        if adapter.join("device").exists()
            && read_line(&adapter.join("addr_assign_type")).as_deref() == Some("0")
        {
            addresses.extend(read_line(&adapter.join("address")));
        }
    }
    addresses
}

fn read_line(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    Some(text.trim_matches(['\0', '\n', ' ']).to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permanent_addresses_of_real_adapters_identify_a_machine() {
        let adapters = tempfile::tempdir().unwrap();
        for (name, is_real, assignment) in [("eth0", true, "0"), ("wwan0", true, "1"), ("lo", false, "0")] {
            let adapter = adapters.path().join(name);
            fs::create_dir_all(adapter.join(if is_real { "device" } else { "queues" })).unwrap();
            fs::write(adapter.join("addr_assign_type"), format!("{assignment}\n")).unwrap();
            fs::write(adapter.join("address"), format!("address of {name}\n")).unwrap();
        }
        assert_eq!(permanent_addresses(adapters.path()), ["address of eth0"]);
    }
}
