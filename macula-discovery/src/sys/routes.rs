//! The default IPv4 gateway.

use std::net::Ipv4Addr;

#[cfg(any(target_os = "linux", target_os = "android"))]
pub(crate) fn default_gateway() -> Option<Ipv4Addr> {
    gateway_in_table(&std::fs::read_to_string("/proc/net/route").ok()?)
}

#[cfg(all(unix, not(any(target_os = "linux", target_os = "android"))))]
pub(crate) fn default_gateway() -> Option<Ipv4Addr> {
    let output = std::process::Command::new("/sbin/route").args(["-n", "get", "default"]).output().ok()?;
    gateway_in_report(&String::from_utf8_lossy(&output.stdout))
}

#[cfg(windows)]
pub(crate) fn default_gateway() -> Option<Ipv4Addr> {
    let gateway = |adapter: &ipconfig::Adapter| {
        adapter.gateways().iter().find_map(|gateway| match gateway {
            std::net::IpAddr::V4(ip) if !ip.is_unspecified() => Some((adapter.ipv4_metric(), *ip)),
            _ => None,
        })
    };
    let adapters = ipconfig::get_adapters().ok()?;
    let up = adapters.iter().filter(|adapter| adapter.oper_status() == ipconfig::OperStatus::IfOperStatusUp);
    up.filter_map(gateway).min().map(|(_, gateway)| gateway)
}

/// Returns the gateway of the preferred default route in the text of `/proc/net/route`.
#[cfg(any(target_os = "linux", target_os = "android", test))]
fn gateway_in_table(routes: &str) -> Option<Ipv4Addr> {
    let default_route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "00000000", gateway, _, _, _, metric, "00000000", ..] = fields[..] else { return None };
        let gateway = Ipv4Addr::from(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes());
        Some((metric.parse::<u32>().ok()?, gateway))
    };
    let (_, gateway) = routes.lines().filter_map(default_route).min()?;
    Some(gateway).filter(|gateway| !gateway.is_unspecified())
}

/// Returns the gateway in the output of `route get`.
#[cfg(any(all(unix, not(any(target_os = "linux", target_os = "android"))), test))]
fn gateway_in_report(report: &str) -> Option<Ipv4Addr> {
    report.lines().find_map(|line| line.trim().strip_prefix("gateway:")?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_is_found_in_the_output_of_route() {
        let report =
            "   route to: default\ndestination: default\n    gateway: 192.168.1.1\n  interface: en0\n";
        assert_eq!(gateway_in_report(report), Some(Ipv4Addr::new(192, 168, 1, 1)));
        assert_eq!(gateway_in_report("   route to: default\n  interface: utun3\n"), None);
    }

    #[test]
    fn default_route_with_the_lowest_metric_wins() {
        let route = |to: &str, via: [u8; 4], metric: u32| {
            format!("eth0\t{to}\t{:08X}\t0003\t0\t0\t{metric}\t{to}\t0\t0\t0\n", u32::from_ne_bytes(via))
        };
        let routes = [
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n".into(),
            route("000000FF", [10, 0, 0, 1], 0),
            route("00000000", [10, 0, 0, 2], 600),
            route("00000000", [192, 168, 1, 1], 100),
        ];
        assert_eq!(gateway_in_table(&routes.concat()), Some(Ipv4Addr::new(192, 168, 1, 1)));
        assert_eq!(gateway_in_table(&route("00000000", [0; 4], 0)), None, "a point-to-point link");
        assert_eq!(gateway_in_table(""), None);
    }
}
