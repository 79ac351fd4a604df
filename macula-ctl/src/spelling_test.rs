use super::*;

#[test]
fn slashes_never_change_the_meaning_of_a_name() {
    for (reported, shown) in [
        ("home.Küche.*.#", "home/Küche/+/#"),
        ("home.K-_c3-_bcche", "home/Küche"),
        ("spBv1.0/plant", "spBv1.0/plant"),
        ("v1-_2e0", "v1-_2e0"),
        ("a.-_1b", "a.-_1b"),
    ] {
        assert_eq!(with_slashes(reported), shown);
    }
}

#[test]
fn only_mixed_spellings_are_reported() {
    for (pattern, advice) in [
        ("sites/*/meter/count", "write `sites/+/meter/count`"),
        ("sites/van.*", "write `sites/van/+`"),
        ("sites.+.meter", "write `sites.*.meter`"),
        ("sites.van/#", "`sites.van` is one level"),
    ] {
        assert!(warning(pattern).unwrap().contains(advice), "{pattern}");
    }
    for pattern in ["#", "+", "sites.*.meter", "sites/+/meter", "spBv1.0/#", "$SYS/#", "a.-_2a"] {
        assert_eq!(warning(pattern), None);
    }
}
