use macula_proto::UnixMillis;

use super::*;

fn at(time_ms: u64) -> PublicationTime {
    let mut time = PublicationTime::uncertain(UnixMillis(time_ms));
    time.is_uncertain = false;
    time
}

#[test]
fn payloads_become_fields() {
    for (payload, expected) in [
        (&b" 21.50\r\n"[..], "value=21.5"),
        (b"\"21\"", "value=21"),
        (b"1e300", "value=1e300"),
        (b"ON", r#"value=1,text="ON""#),
        (b"false", r#"value=0,text="false""#),
        (b"NaN", r#"text="NaN""#),
        (b"", "payload_bytes=0i"),
        (b"\xff\xd8", "payload_bytes=2i"),
        (b"{}", r#"text="{}""#),
        (b"\xef\xbb\xbf{\"a\":1}", "a=1"),
        (br#"{"a":{"b":[1,true,null]},"a_b_0":"x"}"#, r#"a_b_0=1,a_b_1=1,a_b_0_text="x""#),
        (br#"{"a":"ON","a_text":2,"b":"7","text":3}"#, r#"a=1,a_text="ON",a_text_=2,b=7,b_text="7",text_=3"#),
        (br#"{"5%":1,"5%5C":2}"#, "5%=1,5%255C=2"),
        (br#"{"":0,"site":1,"time":2}"#, "_=0,site_=1,time_=2"),
        (br#"{"a b,c=d\\\"\n":"\\\"\nx y=1"}"#, r#"a\ b\,c\=d%5C%22%0A_text="\\\"\\nx y=1""#),
    ] {
        assert_eq!(fields_of(payload).join(","), expected);
    }
}

#[test]
fn a_document_stays_text() {
    let document = format!("{:?}", vec![1; FIELDS_MAX + 1]);
    assert_eq!(fields_of(document.as_bytes()), [format!("text=\"{document}\"")]);
    assert_eq!(fields_of(&vec![b'a'; PAYLOAD_BYTES_MAX + 1]), ["payload_bytes=65537i"]);
}

#[test]
fn topics_become_tags_and_equal_times_stay_apart() {
    let mut writer = LineWriter::new("readings", "sites");
    for (topic, time_ms, expected) in [
        ("sites/van/living room/a,b", 1, r"site=van,topic=living\ room/a\,b value=1 1000000"),
        ("meter.hall", 1, "topic=meter/hall value=1 1000000"),
        ("sites.van.a", 2, "site=van,topic=a value=1 2000000"),
        ("sites.shop.a", 2, "site=shop,topic=a value=1 2000000"),
        ("sites.van.a", 2, "repeat=1,site=van,topic=a value=1 2000000"),
        ("sites.van.a", 2, "repeat=2,site=van,topic=a value=1 2000000"),
        ("sites.van.a", 3, "site=van,topic=a value=1 3000000"),
    ] {
        assert_eq!(
            writer.line(topic, at(time_ms), UnixMillis(EARLIEST_MS), b"1"),
            format!("readings,{expected}\n")
        );
    }
}

#[test]
fn an_impossible_time_is_replaced_by_that_of_the_append() {
    let appended = EARLIEST_MS + 7;
    let latest = appended + AHEAD_MS_MAX;
    let line = |time_ms| {
        let time = PublicationTime::uncertain(UnixMillis(time_ms));
        LineWriter::new("r", "sites").line("", time, UnixMillis(appended), b"1")
    };
    for possible in [EARLIEST_MS, latest] {
        assert_eq!(line(possible), format!("r value=1,time_uncertain=true {possible}000000\n"));
    }
    for given in [5, latest + 1] {
        assert_eq!(
            line(given),
            format!("r value=1,time_uncertain=true,time_given_ms={given} {appended}000000\n")
        );
    }
}
