use super::*;

#[test]
fn payloads_round_trip() {
    for (bytes, content_type, encoding) in [
        (&b"{\"a\":1}"[..], JSON, Encoding::Json),
        (b"{\"b\": 12345678901234567890123,\n \"a\":1.10, \"a\":2}", JSON, Encoding::Json),
        (b"{\"a\":1}", "text/plain", Encoding::Text),
        (b"not json", JSON, Encoding::Text),
        (b"\xff\x00", "", Encoding::Base64),
    ] {
        let shown = Payload::show(bytes, content_type);
        assert_eq!(shown.encoding, encoding);
        assert_eq!(shown.to_bytes().unwrap().0, bytes);
    }
}

#[test]
fn a_payload_of_the_wrong_shape_is_refused() {
    let payload = Payload { encoding: Encoding::Text, payload: Value::from(1), text: None };
    assert!(payload.to_bytes().unwrap_err().to_string().contains("`Text`"));
    let payload = Payload { encoding: Encoding::Base64, payload: "no base64!".into(), text: None };
    assert!(payload.to_bytes().unwrap_err().to_string().contains("`Base64`"));
    let payload = Payload { encoding: Encoding::Json, payload: Value::Null, text: Some("no JSON!".into()) };
    assert!(payload.to_bytes().unwrap_err().to_string().contains("`Json`"));
}

#[test]
fn unrepresentable_json_is_shown_as_text_and_sent_as_json() {
    let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    for (depth, is_shown) in [(DEPTH_MAX, true), (DEPTH_MAX + 1, false), (127, false), (100_000, false)] {
        let written = nested(depth);
        let payload = Payload::show(written.as_bytes(), JSON);
        let encoding = if is_shown { Encoding::Json } else { Encoding::Text };
        assert_eq!((payload.encoding, payload.payload.is_array()), (encoding, is_shown), "{depth}");
        let list = serde_json::to_string(&[[&payload]]).unwrap();
        let [[read]]: [[Payload; 1]; 1] = serde_json::from_str(&list).unwrap();
        assert_eq!(read.to_bytes().unwrap().0, written);
        assert_eq!(Payload::from_input(written.as_bytes()).to_bytes().unwrap(), (Bytes::from(written), JSON));
    }
    for written in [r#"{"temp":1e400}"#, r#"{"name":"\ud800"}"#] {
        let shown = serde_json::to_value(Payload::show(written.as_bytes(), JSON)).unwrap();
        assert_eq!(shown, serde_json::json!({ "encoding": "text", "payload": written }));
        assert_eq!(Payload::from_input(written.as_bytes()).to_bytes().unwrap(), (Bytes::from(written), JSON));
    }
}

#[test]
fn input_is_sent_once() {
    let pretty = Payload::from_input(b"{\"a\": 1}");
    assert_eq!((&pretty.payload, pretty.text.as_deref()), (&Value::Null, Some("{\"a\": 1}")));
    assert_eq!(Payload::from_input(b"[1]"), Payload::show(b"[1]", JSON));
}

#[test]
fn serialization_preserves_number_text() {
    let written = "{\"id\": 12345678901234567890123,\n \"a b\": \" \\\" x\", \"c\": 1.10}";
    let payload = Payload::show(written.as_bytes(), JSON);
    let line = serde_json::to_string(&payload).unwrap();
    let shown = r#""payload":{"id":12345678901234567890123,"a b":" \" x","c":1.10},"text":"#;
    assert!(line.contains(shown), "{line}");
    assert_eq!(serde_json::from_str::<Payload>(&line).unwrap(), payload);
}
