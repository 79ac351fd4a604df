//! Tests of saved values and trials across restarts, without a node.

use std::fs;

use tempfile::TempDir;

use super::*;
use crate::RawConfig;

const LIVE: &str = "rpc.default_timeout";
const FIXED: &str = "quic.keep_alive";

/// The configuration of a node that can restart.
struct Site {
    data: TempDir,
    saved_values: SavedValues,
    running: Config,
}

impl Site {
    fn start(data: TempDir) -> Self {
        let base = RawConfig::new().set(LIVE, "1s").set(FIXED, "1s").build().unwrap();
        let mut saved_values = SavedValues::open(base, Some(data.path())).unwrap();
        saved_values.write().unwrap();
        Self { data, running: saved_values.next.clone(), saved_values }
    }

    fn new() -> Self {
        Self::start(TempDir::new().unwrap())
    }

    fn restart(mut self) -> Self {
        self.saved_values.write().unwrap();
        Self::start(self.data)
    }

    fn edit(&mut self, edit: &ConfigEdit) {
        self.saved_values.edit(edit, &mut self.running).unwrap();
    }

    fn refusal(&self, edit: &ConfigEdit) -> String {
        self.saved_values.clone().edit(edit, &mut self.running.clone()).unwrap_err().to_string()
    }

    fn seconds(&self) -> [u64; 2] {
        [self.running.rpc.default_timeout.as_secs(), self.running.quic.keep_alive.as_secs()]
    }

    fn problems(&self) -> String {
        self.saved_values.problems().into_iter().map(|problem| problem.message).collect()
    }
}

fn remote(edit: ConfigEdit) -> ConfigEdit {
    edit.requested_by(macula_transport::Identity::generate().id())
}

#[test]
fn saved_values_override_the_program_until_they_are_unset() {
    let mut site = Site::new();
    site.edit(&ConfigEdit::save([(LIVE, "2s"), (FIXED, "2s")]));
    assert_eq!(site.seconds(), [2, 1]);
    let mut site = site.restart();
    assert_eq!((site.seconds(), site.saved_values.overrides().len()), ([2, 2], 2));
    assert_eq!(site.running.entry(FIXED).unwrap().origin, Origin::Saved);
    site.edit(&ConfigEdit::unset([LIVE, FIXED]));
    assert_eq!((site.seconds(), site.running.entry(LIVE).unwrap().origin), ([1, 2], Origin::Program));
    assert_eq!(site.restart().seconds(), [1, 1]);
}

#[test]
fn edits_are_validated_against_the_next_start() {
    let mut site = Site::new();
    site.edit(&ConfigEdit::save([("routing.k", "30"), ("routing.alpha", "16")]));
    for (edit, cause) in [
        (ConfigEdit::save([("routing.k", "8")]), "must not exceed"),
        (ConfigEdit::save([("node.data_dir", "/srv")]), "cannot be saved"),
        (ConfigEdit::save([("security.passphrase_file", "/no-such-file")]), "(os error 2)"),
        (ConfigEdit::save([(LIVE, "2s"), (LIVE, "3s")]), "twice"),
        (ConfigEdit::unset(["rpc.default_timeot"]), "did you mean"),
        (ConfigEdit::set([(FIXED, "2s")]), "while the node runs"),
        (remote(ConfigEdit::set([("admin.remote", "off")])), "at the site"),
        (remote(ConfigEdit::unset(["admin.remote"])), "at the site"),
    ] {
        assert!(site.refusal(&edit).contains(cause), "{edit:?}: {}", site.refusal(&edit));
    }
}

#[test]
fn rollback_restores_the_last_confirmed_values_and_spares_local_ones() {
    let mut site = Site::new();
    site.edit(&ConfigEdit::save([(LIVE, "2s")]));
    site.edit(&remote(ConfigEdit::save([(LIVE, "3s"), ("durable.expiry", "1d")])));
    site.edit(&remote(ConfigEdit::unset([LIVE])));
    site.edit(&ConfigEdit::save([("durable.expiry", "2d")]));
    let previous = site.saved_values.roll_back("no answer");
    site.running.restore(&previous).unwrap();
    assert_eq!(site.seconds(), [2, 1]);
    let site = site.restart();
    assert_eq!((site.seconds(), site.running.durable.expiry.as_secs()), ([2, 1], 2 * 86_400));
    assert_eq!(site.problems(), format!("a remote change of `{LIVE}` was rolled back: no answer"));
}

#[test]
fn saved_value_is_confirmed_only_while_it_is_in_force() {
    let mut site = Site::new();
    site.edit(&remote(ConfigEdit::save([(LIVE, "2s"), (FIXED, "2s")])));
    site.edit(&remote(ConfigEdit::set([(LIVE, "3s")])));
    assert_eq!(site.saved_values.trial_timeout(), Some(LIVE_TRIAL));
    site.saved_values.confirm(&site.running);
    let mut site = site.restart();
    assert_eq!(
        (site.saved_values.on_trial().count(), site.saved_values.trial_timeout()),
        (2, Some(START_TRIAL))
    );
    site.saved_values.confirm(&site.running);
    let site = site.restart();
    assert_eq!((site.seconds(), site.saved_values.trial_timeout()), ([2, 2], None));
}

#[test]
fn crash_loop_ends_with_a_rollback() {
    let mut site = Site::new();
    site.edit(&remote(ConfigEdit::save([(FIXED, "2s")])));
    for _ in 0..STARTS_MAX {
        site = site.restart();
        assert_eq!(site.seconds(), [1, 2]);
    }
    let site = site.restart();
    assert_eq!(site.seconds(), [1, 1]);
    assert!(site.problems().contains("3 times"), "{}", site.problems());
}

#[test]
fn failed_starts_drop_the_trial_then_the_named_keys_and_then_end() {
    let mut site = Site::new();
    site.edit(&ConfigEdit::save([("gateway.mqtt", "1883"), (LIVE, "2s")]));
    site.edit(&remote(ConfigEdit::save([(FIXED, "2s")])));
    for is_blamed in [true, true, false] {
        site = site.restart();
        assert_eq!(site.running.gateway.mqtt.is_some(), is_blamed);
        assert_eq!(site.saved_values.blame("`gateway.mqtt`: in use", |_| false), is_blamed);
    }
    assert_eq!(site.seconds(), [2, 1]);
    assert!(site.problems().contains("`gateway.mqtt` is not used"), "{}", site.problems());
    assert!(site.restart().running.gateway.mqtt.is_some(), "a later start should try the value again");
}

#[test]
fn damaged_file_is_restored_from_its_copy_or_prevents_the_start() {
    let mut site = Site::new();
    site.edit(&ConfigEdit::save([(LIVE, "2s")]));
    let mut site = site.restart();
    let path = site.data.path().join("saved-config.json");
    let good = fs::read_to_string(&path).unwrap();
    for damage in ["{\"values\": {", "", &good.replace("2s", "3s"), &good.replace("rpc", "rpb")] {
        fs::write(&path, damage).unwrap();
        site = Site::start(site.data);
        assert!(site.seconds() == [2, 1] && site.problems().contains("is damaged"), "{}", site.problems());
        assert_eq!(fs::read_to_string(&path).unwrap(), good);
    }
    assert_eq!(Site::start(site.data).problems(), "");

    let data = TempDir::new().unwrap();
    fs::write(data.path().join("saved-config.json"), "").unwrap();
    let error = SavedValues::open(Config::default(), Some(data.path())).unwrap_err();
    assert!(error.to_string().contains("delete both"), "{error}");
}

#[test]
fn restriction_is_never_left_out() {
    let mut site = Site::new();
    site.edit(&ConfigEdit::save([("node.address", "192.0.2.1:4000")]));
    let mut site = site.restart();
    assert!(!site.saved_values.blame("no such address", |key| key == "node.address"));

    let path = site.data.path().join("saved-config.json");
    fs::write(path, r#"{"values": {"admin.remote": "value-of-a-later-release"}}"#).unwrap();
    assert!(Site::start(site.data).saved_values.check_restrictions().is_err());
}

#[test]
fn unknown_keys_are_reported_and_kept_until_they_are_removed() {
    let site = Site::new();
    let path = site.data.path().join("saved-config.json");
    fs::write(&path, r#"{"values": {"future.key": "1", "quic.keep_alive": "3s"}, "future": 1}"#).unwrap();
    let mut site = Site::start(site.data);
    site.edit(&ConfigEdit::save([(LIVE, "2s")]));
    let mut site = site.restart();
    assert!(site.seconds() == [2, 3] && site.problems().contains("future.key"), "{}", site.problems());
    site.edit(&ConfigEdit::unset(["future.key"]));
    assert_eq!(site.restart().problems(), "");
}
