use super::*;

async fn rest_of(mut lines: Lines<&[u8]>) -> Result<Vec<Vec<u8>>, CliError> {
    let mut all = Vec::new();
    loop {
        match lines.next().await? {
            none if none.is_empty() => return Ok(all),
            some => all.extend(some),
        }
    }
}

async fn all(text: &[u8]) -> Result<Vec<Vec<u8>>, CliError> {
    rest_of(Lines::new("the text", text)).await
}

#[tokio::test]
async fn lines_come_whole_and_in_order() {
    let numbers: Vec<_> = (0..100_000).map(|number: u32| number.to_string().into_bytes()).collect();
    assert_eq!(all(&numbers.join(&b'\n')).await.unwrap(), numbers);
    assert_eq!(all(b"\n\xff\r\n\n").await.unwrap(), [&b""[..], b"\xff\r", b""]);
    assert!(all(b"").await.unwrap().is_empty());
}

#[tokio::test]
async fn windows_text_is_decoded_at_any_chunk_size() {
    let text = "Zoë 🏠\r\n\r\ntwo\r\nend";
    let units = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
    for saved in [
        text.as_bytes().to_vec(),
        units(u16::to_le_bytes),
        units(u16::to_be_bytes),
        [&b"\xEF\xBB\xBF"[..], text.as_bytes()].concat(),
        [&b"\xFF\xFE"[..], &units(u16::to_le_bytes)[..]].concat(),
        [&b"\xFE\xFF"[..], &units(u16::to_be_bytes)[..]].concat(),
    ] {
        for piece in [1, 2, 3, 7, 1_000] {
            let lines = rest_of(Lines::of_text("the text", &saved[..], piece)).await.unwrap();
            assert_eq!(lines, ["Zoë 🏠", "", "two", "end"].map(str::as_bytes), "{piece}: {saved:?}");
        }
    }
    assert_eq!(rest_of(Lines::of_text("the text", &b"a\rb\r"[..], 9)).await.unwrap(), [b"a", b"b"]);
    for odd in [&b"\xEF"[..], b"a", b"a\0", b"\0a", b"a\0\x01\0", b"a\0b"] {
        assert_eq!(rest_of(Lines::of_text("the text", odd, 9)).await.unwrap(), [odd], "{odd:?}");
    }
}

#[test]
fn binary_data_is_not_detected_as_text() {
    assert_eq!(other_text(b"caf\xE9 au lait"), Some("text in another encoding than UTF-8"));
    assert_eq!(other_text(b"h\0i\0"), Some("UTF-16 text without a byte-order mark"));
    for other in
        [&b""[..], "café".as_bytes(), b"\xFF\xD8\xFF\xE0\0\x10JFIF", b"h\0i\0\x01\0", b"\xE9\xE8\xFF!"]
    {
        assert_eq!(other_text(other), None, "{other:?}");
    }
}

#[tokio::test]
async fn line_length_is_limited_to_the_payload_size() {
    let longest = vec![b'x'; PAYLOAD_BYTES_MAX];
    let text = [b"one".to_vec(), longest.clone(), longest.clone()].join(&b'\n');
    assert_eq!(all(&text).await.unwrap()[1..], [longest.clone(), longest]);
    let error = all(&[&text[..], b"x\n"].concat()).await.unwrap_err();
    assert_eq!(error.to_string(), "line 3 of the text has more than 1048576 bytes");
}
