use super::*;

#[test]
fn lists_are_truncated_and_printed_one_row_per_line() {
    let rows: Vec<_> = (0..ROWS_MAX + 5).map(|n| serde_json::json!({ "id": n, "token": "x" })).collect();
    let shown_rows = shown(&Value::from(rows).to_string());
    assert_eq!(shown_rows.lines().count(), ROWS_MAX + 1);
    assert!(shown_rows.starts_with(r#"{"id":0,"token":"[removed]"}"#), "{}", &shown_rows[..80]);
    assert!(shown_rows.ends_with("… and 5 more"));
    assert_eq!(shown("[]"), "none");
    let log =
        serde_json::json!(["-----BEGIN PRIVATE KEY-----", "MC4CAQAw", "-----END PRIVATE KEY-----", "ready"]);
    assert_eq!(shown(&log.to_string()), "[removed]\nready");
    assert_eq!(shown("# HELP a\na_total 1\n"), "# HELP a\na_total 1");
    assert_eq!(shown("{\"a\":1}\n{\"secret\":\"x\"}\n"), "{\"a\":1}\n{\"secret\":\"[removed]\"}");
    assert_eq!(time_in_name(1_700_000_000_999), "-221320");
}
