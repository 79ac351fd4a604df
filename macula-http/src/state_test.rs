use super::*;

fn refusal(existing: &[Kind], possible: &[Kind], chosen: Option<Kind>) -> (ErrorCode, String) {
    let info = choose("x", existing, possible, chosen).unwrap_err().into_info();
    (info.code, info.message)
}

#[test]
fn name_resolves_to_existing_kind() {
    let registers = [Kind::Lww, Kind::Mv];
    assert_eq!(
        choose("x", &[], &registers, None).unwrap(),
        (Kind::Lww, false),
        "the first kind is the default"
    );
    assert_eq!(choose("x", &[Kind::Mv, Kind::Set], &registers, None).unwrap(), (Kind::Mv, true));
    assert_eq!(choose("x", &[Kind::Lww], &registers, Some(Kind::Mv)).unwrap(), (Kind::Mv, false));
}

#[test]
fn kind_mismatch_reports_existing_kinds() {
    let counter = [Kind::Counter];
    assert_eq!(
        refusal(&[Kind::Lww], &counter, None),
        (ErrorCode::Conflict, "`x` is a register (lww), not a counter".into())
    );
    let both = [Kind::Counter, Kind::Set];
    assert_eq!(refusal(&both, &Kind::ALL, None), (ErrorCode::Invalid, "`x` is a counter and a set".into()));
    assert_eq!(refusal(&[], &counter, Some(Kind::Map)).0, ErrorCode::Invalid);
}

#[test]
fn documents_round_trip() {
    let hello = || View::Lww(Some("hello".into()));
    let set = View::Set(["ada".into(), Bytes::from_static(b"\xff")].into());
    let map =
        [(("greeting".to_owned(), Kind::Lww), hello()), (("present".to_owned(), Kind::Set), set.clone())];
    for (view, kind) in [
        (hello(), "lww"),
        (View::Mv(vec!["a".into(), "b".into()]), "mv"),
        (View::Counter(-3), "counter"),
        (set, "set"),
        (View::Map(map.into()), "map"),
    ] {
        let object = StateObject { name: "x".into(), kind: kind.into(), bytes: 9, content: content(view) };
        let written = serde_json::to_string(&object).unwrap();
        assert_eq!(serde_json::from_str::<StateObject>(&written).unwrap(), object, "{written}");
    }
    let body = r#"{"name":"x","change":"set","encoding":"text","payload":"hello","for_ms":5}"#;
    let ChangeState { change, keepers: 0, .. } = serde_json::from_str(body).unwrap() else { panic!() };
    assert!(
        matches!(change, StateEdit::Set { for_ms: Some(5), value } if value == to_payload(&"hello".into()))
    );
}
