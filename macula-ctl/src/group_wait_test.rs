use super::*;

fn group(changes: &[(&str, serde_json::Value)]) -> Group {
    let mut group = serde_json::json!({
        "realm": "home", "group": "1", "leader": "a", "voters": ["a", "b", "c"], "silent": [], "has_majority": true,
        "learners": [], "role": "client", "recovering": false,
    });
    for (name, value) in changes {
        group[*name] = value.clone();
    }
    serde_json::from_value(group).unwrap()
}

#[test]
fn outage_is_reported_only_for_unavailable_groups() {
    let none = serde_json::Value::Null;
    let no = serde_json::Value::Bool(false);
    assert_eq!(outage(&group(&[("silent", ["c"].into())])), None, "two voters are a majority");
    assert_eq!(outage(&group(&[("unkept", "its disk".into())])), None, "other nodes serve the group");
    for (changes, part) in [
        (&[("group", none.clone())][..], "no group of realm `home`"),
        (&[("leader", none.clone())], "no leader yet"),
        (&[("silent", ["b", "c"].into()), ("leader", none.clone()), ("has_majority", no)], "2 of the 3"),
        (&[("group", none), ("unkept", "its disk".into())], "its disk"),
        (&[("recovering", true.into()), ("grants_in_ms", 1_500.into())], "in 2 s"),
    ] {
        let why = outage(&group(changes)).unwrap();
        assert!(why.contains(part), "{why}");
    }
}
