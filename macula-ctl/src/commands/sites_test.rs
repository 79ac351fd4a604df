use serde_json::{Value, json};

use super::*;

fn site(fields: Value) -> Site {
    let mut site = json!({
        "id": "abcdefghijklmn", "is_self": false, "state": "alive", "last_seen_is_approximate": false,
        "backlog": {"messages": 7, "bytes": 70}, "failed_checks": [], "failing_plugins": [],
    });
    site.as_object_mut().unwrap().extend(serde_json::from_value::<BTreeMap<_, _>>(fields).unwrap());
    serde_json::from_value(site).unwrap()
}

#[test]
fn old_knowledge_is_shown_with_its_age() {
    let three_days_ago = (seconds_since(0) - 3 * 86_400) * 1_000;
    let missing = site(json!({
        "state": "missing", "last_seen_ms": three_days_ago, "last_seen_is_approximate": true,
        "health": "degraded", "failed_checks": ["disk"], "reported_ms": three_days_ago,
    }));
    assert_eq!(last_seen(&missing), "within 3d 0h");
    assert_eq!(health(&missing).unwrap(), "degraded: disk (3d 0h ago)");
    assert_eq!(last_seen(&site(json!({"state": "missing"}))), "unknown");
}

#[test]
fn the_server_is_not_counted_as_a_site() {
    let sites = [site(json!({"is_server": true})), site(json!({"scope": "van", "name": "garage"}))];
    assert_eq!(notes(&sites), ["1 site: 1 alive; 1 server"]);
    assert_eq!(notes(&sites[..1]), ["0 sites; 1 server"]);
    assert_eq!(sites[1].cells()[0].1, "van (garage)");
}

#[test]
fn a_scope_names_its_host_and_is_never_matched_by_another_sites_name() {
    let sites = [("a", "van", "SHOP"), ("b", "shop", "till"), ("c", "kiosk", "shop2")]
        .map(|(id, scope, name)| site(json!({"id": id, "scope": scope, "name": name})));
    let hosts = sites.each_ref().map(|site| export::host_names(site, &sites).join(" "));
    assert_eq!(hosts, ["van.macula", "shop.macula till.macula", "kiosk.macula shop2.macula"]);
    for (name, expected) in [("shop*", "b"), ("van", "a"), ("till", "b")] {
        let filter = SiteFilter { names: vec![name.into()], ..SiteFilter::default() };
        assert_eq!(Vec::from_iter(filter.targets(&sites).unwrap().iter().map(|it| &*it.id)), [expected]);
    }
}

#[test]
fn long_names_and_many_problems_leave_room_for_the_settings() {
    let name = format!("{}-17", "warehouse".repeat(6));
    let troubled = site(json!({
        "scope": name, "state": "missing", "last_seen_ms": 1, "reported_ms": 1, "settings": "rolled_back",
        "health": "unhealthy", "failed_checks": ["clock", "config", "disk", "durable", "gateway", "memory"],
    }));
    let calm = site(json!({"scope": "van", "health": "healthy", "settings": "current"}));
    assert_eq!(overview::rows(std::slice::from_ref(&calm), 100)[0].cells().len(), 8);

    let sites = [troubled, calm];
    for width in [80, 100] {
        let cells = overview::rows(&sites, width)[0].cells();
        assert!(cells.iter().map(|(_, text)| text.chars().count() + 2).sum::<usize>() <= width, "{cells:?}");
        assert!(cells[0].1.starts_with("warehouse") && cells[0].1.ends_with("-17"), "{cells:?}");
        assert!(cells[2].1.starts_with("unhealthy") && cells[3].1 == "rolled back", "{cells:?}");
    }
}

#[test]
fn notes_stay_short_for_a_thousand_sites() {
    let mut sites = vec![site(json!({"error": "it did not answer"})); 999];
    sites.push(site(json!({"state": "left"})));
    let notes = notes(&sites);
    assert_eq!((notes.len(), &*notes[0]), (2, "1000 sites: 999 alive, 1 left"));
    assert!(notes[1].ends_with("abcdefghij and 994 more: it did not answer"), "{notes:?}");
}
