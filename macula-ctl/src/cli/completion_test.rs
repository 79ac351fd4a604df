use super::*;
use crate::cli::Cli;

#[test]
fn sites_are_offered_only_where_one_is_expected() {
    for (line, expected) in [
        ("status ", Some(("", ""))),
        ("--site v", Some(("", "v"))),
        ("config get --site=v", Some(("--site=", "v"))),
        ("ssh pi@v", Some(("pi@", "v"))),
        ("forward --port 22 v", Some(("", "v"))),
        ("sites run --name shop,v", Some(("shop,", "v"))),
        ("fleet replace ", Some(("", ""))),
        ("history --since 2h v", Some(("", "v"))),
        ("", None),
        ("status --", None),
        ("ssh van ", None),
        ("forward van ", None),
        ("--site van ", None),
        ("start --name ", None),
        ("publish status ", None),
    ] {
        let words: Vec<_> = format!("macula_ctl -n b {line}").split(' ').map(String::from).collect();
        let expected = expected.map(|(lead, start)| UnfinishedSite { node: Some("b".into()), lead, start });
        assert_eq!(UnfinishedSite::in_line(Cli::definition(), &words), expected, "{line}");
    }
}
