//! The limits and access control of `/v1/graphql`. `clients/js` tests the protocols with the reference clients.

use macula::authorization::Policy;
use serde_json::{Value, json};

use super::client::{Reply, begin, read_until};
use crate::support::Gateway;

const JSON: &str = "content-type: application/json";

impl Gateway {
    async fn post_graphql(&self, query: &str, variables: Value) -> Reply {
        let body = json!({ "query": query, "variables": variables }).to_string();
        self.ask("POST /v1/graphql", &[JSON], body.as_bytes()).await
    }

    async fn graphql(&self, query: &str) -> Value {
        self.post_graphql(query, json!({})).await.json()
    }

    /// Returns the `data` of an operation that must succeed.
    pub(super) async fn data(&self, query: &str) -> Value {
        let mut response = self.graphql(query).await;
        assert!(response["errors"].is_null(), "{query}: {response}");
        response["data"].take()
    }
}

/// Joins `count` copies of `template`, with `#` replaced by the index.
fn numbered(template: &str, count: usize) -> String {
    (0..count).map(|index| template.replace('#', &index.to_string()) + " ").collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_values_are_paged_in_order() {
    let gateway = Gateway::http(&[]).await;
    let publish =
        numbered(r##"m#: publish(topic: "Küche/#", content: {text: "#"}, retain: true) { missed }"##, 5);
    gateway.data(&format!("mutation {{ {publish} }}")).await;
    let query = r#"query($after: String) {
        retained(pattern: "Küche/+", first: 2, after: $after) { next messages { content { json } } } }"#;
    let mut after = Value::Null;
    for expected in [&[0, 1][..], &[2, 3], &[4]] {
        let response = gateway.post_graphql(query, json!({ "after": after })).await.json();
        let page = &response["data"]["retained"];
        let messages: Vec<_> =
            expected.iter().map(|number| json!({ "content": { "json": number } })).collect();
        assert_eq!(page["messages"], json!(messages), "{response}");
        after = page["next"].clone();
    }
    assert_eq!(after, Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_page_has_the_current_values_of_the_listed_topics() {
    let gateway = Gateway::http(&[]).await;
    let retain = async |topic: &str, text: &str| {
        let publish = format!(r#"publish(topic: "{topic}", content: {{text: "{text}"}}, retain: true)"#);
        gateway.data(&format!("mutation {{ {publish} {{ missed }} }}")).await;
    };
    let texts = async |arguments: &str| {
        let query =
            format!(r#"{{ retained(pattern: "t.*", {arguments}) {{ messages {{ content {{ text }} }} }} }}"#);
        let page = gateway.data(&query).await;
        let messages = page["retained"]["messages"].as_array().unwrap().iter();
        messages.map(|message| message["content"]["text"].as_str().unwrap()).collect::<String>()
    };
    for name in ["a", "b", "c", "d"] {
        retain(&format!("t.{name}"), name).await;
    }
    assert_eq!(texts("first: 1").await, "a");
    retain("t.b", "").await;
    retain("t.c", "C").await;
    retain("t.e", "e").await;
    assert_eq!(texts(r#"after: "t.a""#).await, "Cd", "the pattern is not looked up again");
    assert_eq!(texts(r#"after: "t.a""#).await, "Cde", "the listing is used only once");
}

#[tokio::test(flavor = "multi_thread")]
async fn integers_keep_their_digits() {
    let gateway = Gateway::http(&[]).await;
    let mut messages = gateway.node.subscribe("t").await.unwrap();
    for literal in ["7", "1767225600000", "-12345678901234567890123", "1.5", r#""7""#, "true"] {
        let publish = format!(r#"publish(topic: "t", content: {{json: {literal}}})"#);
        gateway.data(&format!("mutation {{ {publish} {{ reached }} }}")).await;
        assert_eq!(macula_testkit::in_time("the message", messages.recv()).await.unwrap().payload, literal);
    }
    let query = r#"query($from: Long) { log(name: "absent", from: $from) { next } }"#;
    let response = gateway.post_graphql(query, json!({ "from": u64::MAX })).await.json();
    assert_eq!(response, json!({ "data": { "log": null } }));
}

#[tokio::test(flavor = "multi_thread")]
async fn mutations_run_in_order() {
    let gateway = Gateway::http(&[]).await;
    let appends = numbered(r##"m#: append(log: "orders", content: {text: "#"})"##, 20);
    let offsets = gateway.data(&format!("mutation {{ {appends} }}")).await;
    for index in 0..20 {
        assert_eq!(offsets[format!("m{index}")], index.to_string());
    }
    let page =
        gateway.data(r#"{ log(name: "orders", from: 19) { next entries { content { text } } } }"#).await;
    assert_eq!(page["log"], json!({ "next": "20", "entries": [{ "content": { "text": "19" } }] }));
}

#[tokio::test(flavor = "multi_thread")]
async fn json_variables_keep_their_digits_and_key_order() {
    const PAYLOAD: &str = r#"{"z":12345678901234567890123,"a":[0.10]}"#;
    let gateway = Gateway::http(&[]).await;
    let mut messages = gateway.node.subscribe("t").await.unwrap();
    let query = r#""mutation($json: JSON) { publish(topic: \"t\", content: {json: $json}) { reached } }""#;
    let body = format!(r#"{{"query":{query},"variables":{{"json":{PAYLOAD}}}}}"#);
    gateway.ask("POST /v1/graphql", &[JSON], body.as_bytes()).await;
    assert_eq!(macula_testkit::in_time("the message", messages.recv()).await.unwrap().payload, PAYLOAD);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_policy_applies_to_every_field() {
    let gateway = Gateway::http(&[]).await;
    let rights = ["publish", "subscribe", "call", "state", "log", "durable"]
        .map(|right| format!("{right} = [\"#\"]\n"));
    let policy = Policy::parse("test", &format!("[all_nodes]\n{}", rights.concat())).unwrap();
    gateway.node.operator().set_policy(Some(policy));
    for query in [
        r#"{ retained(pattern: "a") { next } }"#,
        r#"{ state(name: "a") { kind } }"#,
        r#"{ log(name: "a") { next } }"#,
        r#"mutation { publish(topic: "a", content: {}) { reached } }"#,
        r#"mutation { call(procedure: "a") { size } }"#,
        r#"mutation { changeState(name: "a", change: SET, content: {}) { created } }"#,
        r#"mutation { deleteState(name: "a") }"#,
        r#"mutation { append(log: "a", content: {}) }"#,
    ] {
        let response = gateway.graphql(query).await;
        assert_eq!(response["errors"][0]["extensions"]["code"], "forbidden", "{query}: {response}");
    }
    for field in [
        r#"messages(pattern: "a") { lost }"#,
        r#"durableMessages(name: "d", pattern: "a") { lost }"#,
        r#"state(name: "a") { kind }"#,
    ] {
        let body = json!({ "query": format!("subscription {{ {field} }}") }).to_string();
        let headers = [JSON, "accept: text/event-stream"];
        let mut stream = begin(gateway.addr, "POST /v1/graphql", &headers, body.as_bytes()).await;
        let events = read_until(&mut stream, "event: complete").await;
        assert!(events.contains(r#""code":"forbidden""#), "{field}: {events}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_use_the_logs_of_plugins() {
    let gateway = Gateway::http(&[]).await;
    for name in ["$plugins.a", "-_24plugins.a"] {
        let response =
            gateway.graphql(&format!(r#"mutation {{ append(log: "{name}", content: {{}}) }}"#)).await;
        assert!(response["data"]["append"].is_null() && response["errors"].is_array(), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn aliases_count_towards_the_rate_limit() {
    let gateway = Gateway::http(&[("gateway.rate_messages_max", "1"), ("gateway.anonymous", "always")]).await;
    let publish = numbered(r#"m#: publish(topic: "a", content: {}) { reached }"#, 20);
    gateway.data(&format!("mutation {{ {publish} }}")).await;
    assert_eq!(gateway.post_graphql("{ __typename }", json!({})).await.status, 429);
    assert_eq!(gateway.ask("POST /v1/topics/a", &[], b"").await.status, 429);
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_and_malformed_operations_are_refused_with_their_cause() {
    let gateway = Gateway::http(&[]).await;
    let nested = |field: &str, depth| format!("{field} {{ ").repeat(depth) + "name" + &" }".repeat(depth);
    let doubling: String =
        (0..20).map(|n| format!("fragment f{n} on Query {{ ...f{0} ...f{0} }} ", n + 1)).collect();
    let headers =
        r#"mutation($h: [HeaderInput!]) { publish(topic: "a", content: {headers: $h}) { reached } }"#;
    let cases = [
        (format!("{{ {} }}", numbered("m#: __typename", 21)), json!({}), "20 top-level fields"),
        (format!(r#"{{ state(name: "a") {{ {} }} }}"#, nested("fields", 30)), json!({}), "24"),
        (format!("{{ ...f0 }} {doubling} fragment f20 on Query {{ __typename }}"), json!({}), "1000"),
        (format!("{{ __schema {{ types {{ {} }} }} }}", nested("fields", 6)), json!({}), "response exceeds"),
        (format!("{{ {}: __typename }}", "a".repeat(129)), json!({}), "128 bytes"),
        (numbered("query q# { __typename }", 33), json!({}), "32 operations"),
        (format!("{{ __typename {} }}", "@skip(if: false) ".repeat(3)), json!({}), "directives"),
        (headers.into(), json!({ "h": vec![1; 40_000] }), "65536 bytes"),
        ("query($x: Foo = 1) { __typename }".into(), json!({}), "unknown type `Foo`"),
        ("query($x: Boolean = true) { __typename @skip(if: $x) }".into(), json!({ "x": null }), "null"),
        ("{ state(name: \"\"\"\n a\n\u{3000}b\"\"\") { name } }".into(), json!({}), "block string"),
    ];
    for (query, variables, cause) in cases {
        let response = gateway.post_graphql(&query, variables).await.json();
        let message = response["errors"][0]["message"].as_str().unwrap_or_default();
        assert!(message.contains(cause) && response.get("data").is_none(), "{query:.80}: {response}");
    }
    let batch = gateway.ask("POST /v1/graphql", &[JSON], br#"[{"query":"{ __typename }"}]"#).await;
    assert_eq!(batch.status, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn aliases_cannot_multiply_a_payload_beyond_the_response_limit() {
    let gateway = Gateway::http(&[]).await;
    assert_eq!(gateway.ask("POST /v1/topics/big?retain=true", &[], &vec![b'a'; 200_000]).await.status, 200);
    let copies = |count| {
        format!(
            r#"{{ retained(pattern: "big") {{ messages {{ content {{ {} }} }} }} }}"#,
            numbered("t#: text", count)
        )
    };
    let page = gateway.data(&copies(2)).await;
    assert_eq!(page["retained"]["messages"][0]["content"]["t1"].as_str().unwrap().len(), 200_000);
    let refused = gateway.graphql(&copies(900)).await;
    assert!(refused["errors"][0]["message"].as_str().unwrap().contains("response exceeds"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_that_client_libraries_generate_are_accepted() {
    let gateway = Gateway::http(&[]).await;
    let publish = r#"mutation($retain: Boolean) {
        __typename __typename publish(topic: "a", content: {text: "1"}, retain: $retain) { missed } }"#;
    let body = json!({ "id": "7", "query": publish, "variables": { "retain": true } }).to_string();
    let response = gateway.ask("POST /v1/graphql", &[JSON], body.as_bytes()).await.json();
    assert_eq!(response, json!({ "data": { "__typename": "Mutation", "publish": { "missed": 0 } } }));

    let repeated = r#"query($first: Int) {
        retained(pattern: "a", first: $first) { messages { topic } }
        retained(pattern: "a", first: $first) { messages { content { text } } }
        log(name: "none", from: 5000000000) { next } }"#;
    let messages = json!([{ "topic": "a", "content": { "text": "1" } }]);
    assert_eq!(gateway.data(repeated).await, json!({ "retained": { "messages": messages }, "log": null }));
}
