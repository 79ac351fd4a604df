use std::ops::Range;

use SiteStatus::{CutOff, Degraded, Healthy, Offline};

use super::*;

/// Observes a server with the sites `van` and `shop` for ten minutes. `change` edits the three observations of each second.
/// Returns the second and the kind of the first violation.
fn replay(change: impl Fn(u64, &mut [Observation; 3])) -> Option<(u64, &'static str)> {
    let mut alerts = Alerts::default();
    (0..600).find_map(|second| {
        let mut nodes = ["server", "van", "shop"].map(|name| Observation {
            name: name.into(),
            uplink: Uplink::Working,
            problems: Vec::new(),
            status: Some(Healthy),
        });
        change(second, &mut nodes);
        let outcome = alerts.observe(Duration::from_secs(second), &nodes[0], &nodes[1..]);
        outcome.err().map(|violation| (second, violation.kind))
    })
}

fn set<T>(field: &mut T, value: T, second: u64, period: &Range<u64>) {
    if period.contains(&second) {
        *field = value;
    }
}

fn absence(down: Range<u64>, offline: Range<u64>) -> Option<(u64, &'static str)> {
    replay(|second, [_, van, _]| {
        set(&mut van.uplink, Uplink::Down, second, &down);
        set(&mut van.status, Some(Offline), second, &offline);
    })
}

fn full_disk(full: Range<u64>, degraded: Range<u64>) -> Option<(u64, &'static str)> {
    replay(|second, [_, van, _]| {
        set(&mut van.problems, vec![Problem::FullDisk], second, &full);
        set(&mut van.status, Some(Degraded), second, &degraded);
    })
}

#[test]
fn a_long_absence_is_reported_neither_early_nor_late() {
    assert_eq!(absence(100..300, 170..310), None);
    assert_eq!(absence(100..300, 0..0), Some((205, "missed alert")));
    assert_eq!(absence(100..300, 170..250), Some((250, "missed alert")));
    assert_eq!(absence(100..300, 130..310), Some((130, "false alert")));
    assert_eq!(absence(100..300, 170..600), Some((330, "false alert")));
}

#[test]
fn a_full_disk_is_reported_while_it_lasts() {
    assert_eq!(full_disk(100..200, 130..230), None);
    assert_eq!(full_disk(100..200, 0..0), Some((145, "missed alert")));
    assert_eq!(full_disk(100..200, 130..600), Some((244, "false alert")));
}

#[test]
fn a_problem_justifies_no_alert_for_another_node() {
    for other in [0, 2] {
        let violation = replay(|second, nodes| {
            set(&mut nodes[1].problems, vec![Problem::FullDisk], second, &(100..130));
            set(&mut nodes[other].status, Some(Degraded), second, &(120..121));
        });
        assert_eq!(violation, Some((120, "false alert")));
    }
}

#[test]
fn a_restart_justifies_no_alert() {
    for restarted in [0, 1] {
        for status in [Degraded, Offline, CutOff] {
            let violation = replay(|second, nodes| {
                set(&mut nodes[restarted].uplink, Uplink::Down, second, &(100..115));
                set(&mut nodes[1].status, Some(status), second, &(120..121));
            });
            assert_eq!(violation, Some((120, "false alert")));
        }
    }
}

#[test]
fn a_connected_site_has_a_topic() {
    let violation = replay(|second, [_, van, _]| set(&mut van.status, None, second, &(100..600)));
    assert_eq!(violation, Some((100, "missed alert")));
}

#[test]
fn a_server_reports_itself_only_without_any_site() {
    let cut_off = |shop_is_down| {
        replay(|second, [server, van, shop]| {
            set(&mut van.uplink, Uplink::Down, second, &(100..300));
            set(&mut shop.uplink, Uplink::Down, second, &if shop_is_down { 100..300 } else { 0..0 });
            set(&mut server.status, Some(CutOff), second, &(170..300));
        })
    };
    assert_eq!(cut_off(true), None);
    assert_eq!(cut_off(false), Some((170, "false alert")));
}
