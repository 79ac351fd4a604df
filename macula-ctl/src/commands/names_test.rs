use super::*;

#[test]
fn name_tag_becomes_the_member_name() {
    let row = r#"{"id":"a","addrs":[],"state":"alive","incarnation":1,"is_self":false,"since_s":1,"tags":{"@name":"edge","zone":"x"}}"#;
    let member = read(serde_json::from_str(row).unwrap());
    assert_eq!((member.name.as_deref(), member.row.tags.len()), (Some("edge"), 1));
}

#[test]
fn errors_abbreviate_the_id_and_add_the_name() {
    let names = BTreeMap::from([("named23456789".to_owned(), "van".to_owned())]);
    assert_eq!(in_error("named23456789", &names), "node named23456 (van)");
    assert_eq!(in_error("other23456789", &names), "node other23456");
}

#[test]
fn name_follows_the_id_prefix() {
    let named = "named23456789";
    let other = "other23456789";
    note(named, Some("edge"));
    assert_eq!([short(named), short(other)], ["named23456 edge", "other23456"]);
    note(named, None);
    assert_eq!(short(named), "named23456");
}
