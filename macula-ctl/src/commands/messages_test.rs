use super::*;

#[test]
fn queries_are_escaped() {
    assert_eq!(query("be.home.*"), "be.home.%2A");
    assert_eq!(query("a#&é"), "a%23%26%C3%A9");
}

#[test]
fn input_is_json_where_it_can_be() {
    assert_eq!(shown(&input("{\"foo\":\"bar\"}").unwrap()), "{\"foo\":\"bar\"}");
    assert_eq!(shown(&input("hello").unwrap()), "hello");
    let written = "{\"id\": 12345678901234567890123,\n \"a\": 1.10}";
    assert_eq!(shown(&input(written).unwrap()), written);
    assert_eq!(in_a_line(&input(written).unwrap()), written.replace('\n', " "));
    assert_eq!(input("hello").unwrap().encoding, Encoding::Text);
}
