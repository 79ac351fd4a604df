use proptest::prelude::*;

use super::*;

fn date(tag: Tag, text: &str) -> Option<Date> {
    Date::read(Element { tag, content: text.as_bytes(), whole: &[] })
}

#[test]
fn dates_are_read_in_both_forms() {
    for (tag, text, shown, seconds) in [
        (Tag::UtcTime, "700101000000Z", "1970-01-01 00:00 UTC", 0),
        (Tag::UtcTime, "691231235959Z", "1969-12-31 23:59 UTC", 0),
        (Tag::UtcTime, "000229120000Z", "2000-02-29 12:00 UTC", 951_825_600),
        (Tag::UtcTime, "260301000001Z", "2026-03-01 00:00 UTC", 1_772_323_201),
        (Tag::GeneralizedTime, "21000301000000Z", "2100-03-01 00:00 UTC", 4_107_542_400),
        (Tag::GeneralizedTime, "40960101000000Z", "4096-01-01 00:00 UTC", 67_090_118_400),
    ] {
        let date = date(tag, text).unwrap();
        assert_eq!((date.to_string().as_str(), date.unix_seconds()), (shown, seconds), "{text}");
    }
    for none in ["", "Z", "700101000000", "701301000000Z", "7001010000+0Z"] {
        assert_eq!(date(Tag::UtcTime, none), None, "{none}");
    }
}

#[test]
fn other_attributes_before_the_common_name_are_skipped() {
    // O=x, CN=ab
    let subject = [
        &[0x31, 0x0a, 0x30, 0x08, 0x06, 0x03, 0x55, 0x04, 0x0a, 0x0c, 0x01, b'x'][..],
        &[0x31, 0x0b, 0x30, 0x09, 0x06, 0x03, 0x55, 0x04, 0x03, 0x0c, 0x02, b'a', b'b'],
    ]
    .concat();
    assert_eq!(common_name(&subject), Some(&b"ab"[..]));
}

proptest! {
    #[test]
    fn arbitrary_input_does_not_panic(bytes: Vec<u8>, tag in prop_oneof![Just(Tag::UtcTime), Just(Tag::GeneralizedTime)]) {
        let _ = common_name(&bytes);
        let _ = elements(&bytes).count();
        let _ = Date::read(Element { tag, content: &bytes, whole: &bytes }).map(Date::unix_seconds);
    }

    #[test]
    fn arbitrary_digits_do_not_panic(text in "[0-9]{14}Z") {
        let _ = date(Tag::GeneralizedTime, &text).map(Date::unix_seconds);
    }
}
