use macula::plugin::{PluginInfo, PluginStatus};
use serde_json::json;

use super::*;

#[test]
fn report_for_200_nodes_has_one_line_per_outcome() {
    let mut info = PluginInfo::default();
    let mut conditions = BTreeMap::new();
    for number in 0..200 {
        let mut status = PluginStatus::default();
        status.node_name = format!("site{number:03}");
        status.version = Some(1);
        let condition = match number {
            0..190 => PluginCondition::Running,
            190..199 => PluginCondition::Outdated,
            _ => PluginCondition::Offline,
        };
        status.error = condition.is_failure().then(|| "no tag\n`unit`".into());
        conditions.insert(number.to_string(), condition);
        info.nodes.insert(number.to_string(), status);
    }
    let mut document = json!(info);
    document["conditions"] = json!(conditions);
    let plugin: Plugin = serde_json::from_value(document).unwrap();

    assert_eq!(plugin.summary(), "190 running, 9 outdated, 1 offline");
    assert_eq!(
        [status_lines(&plugin), failure_lines(&plugin)].concat(),
        [
            "running on 190 nodes (site000, site001, site002, site003, site004, …)",
            "waiting for the return of 1 node (site199)",
            "failed on 9 nodes (site190, site191, site192, site193, site194, …): no tag\\n`unit`; version 1 \
                 keeps running",
        ]
    );
    assert_eq!(check_failures(&plugin).unwrap_err().exit_code(), 7);
}
