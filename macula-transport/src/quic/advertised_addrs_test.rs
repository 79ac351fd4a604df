use std::net::Ipv6Addr;

use super::*;

fn wildcard() -> AdvertisedAddrs {
    let bound = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 4000));
    AdvertisedAddrs::new(&QuicConfig::new(crate::Identity::generate(), bound), bound)
}

#[test]
fn addresses_follow_the_interfaces_but_survive_an_outage() {
    let mut own = wildcard();
    let lan: SocketAddr = "192.0.2.1:4000".parse().unwrap();
    assert!(own.set_interfaces(Interfaces::of(lan)));
    assert!(!own.set_interfaces(Interfaces::of(lan)));
    assert!(!own.set_interfaces(Interfaces::default()), "there is no network");
    assert_eq!(own.addrs(), [lan]);

    let external = "198.51.100.7:4000".parse().unwrap();
    own.confirmed = vec![external, lan];
    assert_eq!(own.addrs(), [external, lan]);
}

#[test]
fn wildcard_listener_advertises_concrete_address() {
    let mut own = wildcard();
    let is_concrete = |addr: &SocketAddr| !addr.ip().is_unspecified() && addr.port() == 4000;
    assert!(!own.addrs().is_empty() && own.addrs().iter().all(is_concrete));
    own.configured = vec!["192.0.2.7:1".parse().unwrap()];
    assert_eq!(own.addrs(), own.configured);
    assert_eq!(own.ports(), [4000, 1]);
}
