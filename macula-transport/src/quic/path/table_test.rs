use super::*;

const ME: IdPrefix = IdPrefix(100);
const RATES: RelayRates = RelayRates {
    per_node: RateLimit::new(1_000, Duration::from_secs(1)),
    total: RateLimit::new(2_000, Duration::from_secs(1)),
};

fn addr(n: u64) -> SocketAddr {
    SocketAddr::from(([198, 51, 100, n as u8], 4000))
}

fn at(millis: u64) -> Timestamp {
    Timestamp::from_start(Duration::from_millis(millis))
}

/// Creates a table with legs to the peers 1 to 3. A leg's token and address have its peer's number.
fn table() -> Table {
    let mut table = Table::new(ME, Some(RATES));
    (1..=3).for_each(|n| table.add_leg(Token(n), IdPrefix(n), addr(n).into(), None));
    table
}

fn forward(table: &mut Table, from: u64, to: u64, bytes: usize) -> Result<SocketAddr, Rejected> {
    table.forward(Token(from), addr(from), IdPrefix(to), bytes, at(0)).map(|(hop, _)| hop.addr)
}

#[test]
fn relay_forwards_only_between_validated_legs() {
    let mut table = table();
    let forwarded = table.forward(Token(1), addr(1), IdPrefix(2), 10, at(0));
    assert_eq!(forwarded, Ok((addr(2).into(), Header::Deliver { leg: Token(2), from: IdPrefix(1) })));
    assert_eq!(table.forward(Token(1), addr(9), IdPrefix(2), 10, at(0)), Err(Rejected::WrongAddress));
    assert_eq!(forward(&mut table, 9, 2, 10), Err(Rejected::UnknownLeg));
    assert_eq!(forward(&mut table, 1, 9, 10), Err(Rejected::NotConnected));
    assert_eq!(forward(&mut table, 1, 1, 10), Err(Rejected::Forbidden));
    table.remove_leg(Token(2));
    assert_eq!(forward(&mut table, 1, 2, 10), Err(Rejected::NotConnected));
    table.rates = None;
    assert_eq!(forward(&mut table, 1, 3, 10), Err(Rejected::Forbidden));
}

#[test]
fn guest_exchanges_packets_only_with_its_issuer() {
    let mut table = table();
    table.add_leg(Token(7), IdPrefix(7), addr(7).into(), Some(IdPrefix(1)));
    assert_eq!(forward(&mut table, 7, 1, 10), Ok(addr(1)));
    assert_eq!(forward(&mut table, 1, 7, 10), Ok(addr(7)));
    assert_eq!(forward(&mut table, 7, 2, 10), Err(Rejected::Forbidden));
    assert_eq!(forward(&mut table, 2, 7, 10), Err(Rejected::Forbidden));
    assert_eq!(table.deliver(Token(7), addr(7), IdPrefix(2), at(0)), Err(Rejected::Forbidden));
}

#[test]
fn rates_are_limited_per_node_and_in_total() {
    let mut table = table();
    assert!(forward(&mut table, 1, 2, 1_200).is_ok());
    assert_eq!(table.throttled_at, None);
    assert_eq!(forward(&mut table, 1, 2, 10), Err(Rejected::Limit));
    assert!(table.throttled_at.is_some());
    assert!(forward(&mut table, 2, 1, 900).is_ok(), "another node has its own budget");
    assert_eq!(forward(&mut table, 3, 1, 10), Err(Rejected::Limit), "the total is used up");
    assert!(table.forward(Token(1), addr(1), IdPrefix(2), 10, at(1_000)).is_ok());
}

#[test]
fn silent_route_tries_all_relays_and_keeps_the_one_that_answers() {
    let mut table = table();
    let peer = IdPrefix(50);
    let to = table.set_candidates(peer, vec![IdPrefix(1), IdPrefix(2)], false, at(0)).unwrap();
    let relays = |table: &mut Table, now| -> Vec<SocketAddr> {
        table.hops(to, at(now)).iter().map(|(hop, _)| hop.addr).collect()
    };
    assert_eq!(relays(&mut table, 0), [addr(1), addr(2)]);
    assert_eq!(table.deliver(Token(1), addr(1), peer, at(10)), Ok(to));
    assert_eq!(table.deliver(Token(2), addr(2), peer, at(11)), Ok(to));
    assert_eq!(relays(&mut table, 20), [addr(1)], "the slower copy does not change the relay");
    assert_eq!(relays(&mut table, 500), [addr(1), addr(2)]);
    table.deliver(Token(2), addr(2), peer, at(510)).unwrap();
    assert_eq!(relays(&mut table, 520), [addr(2)]);

    table.deliver(Token(3), addr(3), peer, at(5_000)).unwrap();
    assert_eq!(relays(&mut table, 5_000), [addr(2), addr(1)], "another member cannot attract the route");
}

#[test]
fn one_relay_cannot_fill_the_table_and_unused_routes_expire() {
    let mut table = table();
    let accepted = (1_000..20_000).filter(|n| table.deliver(Token(1), addr(1), IdPrefix(*n), at(0)).is_ok());
    assert_eq!(accepted.count(), 2_000);
    let in_use = table.deliver(Token(2), addr(2), IdPrefix(50), at(0)).unwrap();
    table.expire_routes(at(31_000), |addr| addr == in_use);
    assert_eq!((table.routes.len(), table.route_at.len()), (1, 1));
}
