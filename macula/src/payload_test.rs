use serde::Deserialize;

use super::*;
use crate::MsgPack;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Reading {
    room: String,
    celsius: f32,
}

#[test]
fn each_format_round_trips() {
    let reading = Reading { room: "kitchen".into(), celsius: 21.5 };
    let (json, content_type) = Json(&reading).into_payload().unwrap();
    assert_eq!(content_type, "application/json");
    assert_eq!(Json::from_payload(&json), Ok(Json(Reading { room: "kitchen".into(), celsius: 21.5 })));
    let (packed, _) = MsgPack(&reading).into_payload().unwrap();
    assert_eq!(MsgPack::from_payload(&packed), Ok(MsgPack(reading)));
    let message = macula_proto::wire::LaneOpen { lane: 3 };
    let (proto, _) = Protobuf(message).into_payload().unwrap();
    assert_eq!(Protobuf::from_payload(&proto), Ok(Protobuf(message)));
    let (text, content_type) = "hello".into_payload().unwrap();
    assert_eq!((String::from_payload(&text), content_type), (Ok("hello".into()), "text/plain"));
}

#[test]
fn decode_error_names_the_format() {
    let error = Json::<Reading>::from_payload(&Bytes::from_static(b"{")).unwrap_err();
    assert!(error.to_string().starts_with("JSON: "), "{error}");
    assert!(String::from_payload(&Bytes::from_static(b"\xff")).is_err());
}
