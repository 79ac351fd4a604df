use super::*;

#[test]
fn a_brief_dependence_on_the_relay_is_not_published() {
    let start = Instant::now();
    let mut delay = RelayedDelay::new(start);
    let mut is_published = false;
    let findings =
        [(1, true), (2, false), (60, true), (61, false), (80, true), (315, true), (320, true), (321, true)];
    let published = findings.map(|(secs, is_relayed)| {
        is_published = delay.apply(is_relayed, is_published, start + Duration::from_secs(secs));
        is_published
    });
    assert_eq!(published, [true, false, false, false, false, false, true, true]);
}

#[test]
fn lost_relays_stay_published_until_they_are_replaced_or_not_needed() {
    let published = NetworkInfo::from_tag("private via=0101010101010101");
    let next = |current| with_last_relays(NetworkInfo::from_tag(current), published.clone());
    assert_eq!(next("private"), published);
    for current in ["private via=0202020202020202", "public relay"] {
        assert_eq!(next(current), NetworkInfo::from_tag(current));
    }
}
