//! Short torture runs with all faults and with an injected bug.

use std::process::{Command, Output};

fn torture(args: &[&str]) -> Output {
    let run = Command::new(env!("CARGO_BIN_EXE_macula-torture")).args(args).output();
    run.expect("the program was built for this test")
}

fn printed(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn history_is_consistent_under_all_faults() {
    let run = torture(&["--minutes", "0.2", "--nodes", "3"]);
    assert!(run.status.success(), "{}", printed(&run));
}

#[test]
fn skipped_fsync_is_detected() {
    let run = torture(&["--minutes", "0.1", "--nodes", "3", "--plant", "skip-fsync"]);
    assert!(run.status.success() && printed(&run).contains("skip-fsync: found"), "{}", printed(&run));
}

#[test]
fn every_loss_is_counted_while_machines_are_replaced() {
    // Seed 3 has no low limit on its nodes, so its sessions must lose nothing.
    let run = torture(&["backlogs", "--seeds", "3..4", "--faults", "replace-cut-off,retire,move"]);
    assert!(run.status.success() && !printed(&run).contains("panicked"), "{}", printed(&run));
}

#[test]
fn a_server_and_its_sites_keep_their_guarantees() {
    let run = torture(&["deployment", "--seeds=7..11", "--jobs=2", "--no-shrink"]);
    assert!(run.status.success(), "{}", printed(&run));
}

#[test]
fn a_backlog_that_is_repeated_without_a_later_message_is_found() {
    let run = torture(&["deployment", "--seeds=1..4", "--seconds=18", "--plant=delete-late"]);
    assert!(run.status.success() && printed(&run).contains("Stale"), "{}", printed(&run));
}

#[test]
fn a_resent_message_keeps_its_id_if_a_full_card_has_rejected_it_unnoticed() {
    let run = torture(&["deployment", "--seeds=2..3", "--seconds=18", "--faults=nearly-full", "--no-shrink"]);
    assert!(run.status.success() && printed(&run).contains("fault `nearly-full`"), "{}", printed(&run));
}

#[test]
fn a_restored_server_recovers_from_a_full_disk_and_from_a_slow_clock() {
    for seeds in ["--seeds=25037..25038", "--seeds=28205..28206"] {
        let run = torture(&["deployment", seeds, "--no-shrink"]);
        assert!(run.status.success() && printed(&run).contains("fault `restore`"), "{}", printed(&run));
    }
}

#[test]
fn a_will_that_a_full_disk_has_delayed_does_not_follow_its_client_to_another_gateway() {
    let run = torture(&["deployment", "--seeds=33007..33008", "--no-shrink"]);
    assert!(run.status.success() && printed(&run).contains("fault `full-at-start`"), "{}", printed(&run));
}

#[test]
fn a_member_that_returns_during_a_slow_offer_gets_no_message_that_another_has_taken() {
    let run = torture(&["sessions", "--seeds=50074..50075", "--no-shrink"]);
    assert!(run.status.success() && printed(&run).contains("fault `replace`"), "{}", printed(&run));
}

#[test]
fn a_former_owners_drops_are_counted_and_a_will_outlives_a_full_disk() {
    for (seeds, fault) in [("--seeds=17117..17118", "`one-way`"), ("--seeds=17179..17180", "`full-disk`")] {
        let run = torture(&["sessions", seeds, "--no-shrink"]);
        assert!(run.status.success() && printed(&run).contains(fault), "{}", printed(&run));
    }
}

#[test]
fn boards_enrol_and_get_their_settings_under_faults() {
    let run = torture(&["fleet", "--seeds=1..3", "--seconds=40", "--jobs=2", "--no-shrink"]);
    assert!(run.status.success(), "{}", printed(&run));
}

#[test]
fn working_boards_hand_over_all_commands() {
    let run = torture(&["fleet", "--seeds=1..2", "--seconds=20", "--faults=swap,overlap", "--no-shrink"]);
    let output = printed(&run);
    assert!(run.status.success() && output.contains("waited across a replacement"), "{output}");
    assert!(!output.contains("reported loss: boards"), "{output}");
}

#[test]
fn renamed_and_cloned_sites_keep_their_readings_and_commands() {
    let run = torture(&["fleet", "--seeds=1..2", "--seconds=20", "--faults=rename,clone", "--no-shrink"]);
    let output = printed(&run);
    assert!(run.status.success() && output.contains("`rename`") && output.contains("`clone`"), "{output}");
}

#[test]
fn commands_that_are_lost_without_a_report_are_detected() {
    let run = torture(&["fleet", "--seeds=1..3", "--seconds=20", "--plant=hide-losses"]);
    assert!(run.status.success() && printed(&run).contains("has not arrived"), "{}", printed(&run));
}

#[test]
fn a_site_that_is_wrongly_reported_as_current_is_detected() {
    let run = torture(&["fleet", "--seeds=1..2", "--seconds=20", "--plant=stale-settings"]);
    assert!(
        run.status.success() && printed(&run).contains("is current with scope.export"),
        "{}",
        printed(&run)
    );
}

#[test]
fn restarts_and_changes_cause_no_alert() {
    let faults = "--faults=server-restart,power-cut,change";
    let run = torture(&["fleet", "--seeds=1..2", "--seconds=40", faults, "--no-shrink"]);
    assert!(run.status.success() && !printed(&run).contains("alerts that say"), "{}", printed(&run));
}

#[test]
fn missed_and_false_alerts_are_detected() {
    for (bug, finding) in [("mute-sites", "the problem FullDisk"), ("rush-alerts", "has no such problem")] {
        let run = torture(&["fleet", "--seeds=1..3", "--seconds=10", "--plant", bug]);
        assert!(run.status.success() && printed(&run).contains(finding), "{}", printed(&run));
    }
}

#[test]
fn sites_talk_only_to_their_server_even_when_it_restarts() {
    let run = torture(&["fleet", "--sites=4"]);
    assert!(run.status.success() && !printed(&run).contains("panicked"), "{}", printed(&run));
}

#[test]
fn mqtt_sessions_keep_their_guarantees_under_all_faults() {
    let run = torture(&["sessions", "--seeds", "1..3", "--seconds", "30", "--jobs", "2"]);
    // A panic in a gateway's task does not end the process.
    assert!(run.status.success() && !printed(&run).contains("panicked"), "{}", printed(&run));
}

#[test]
fn clients_that_stay_lose_nothing_to_power_cuts_during_outages() {
    let run = torture(&[
        "sessions",
        "--seeds=1..9",
        "--seconds=30",
        "--jobs=2",
        "--faults=power-cut,partition,drop",
    ]);
    assert!(run.status.success(), "{}", printed(&run));
}

#[test]
fn restored_nodes_keep_messages_logs_tokens_and_shared_state() {
    let run =
        torture(&["sessions", "--seeds=1..3", "--seconds=30", "--jobs=2", "--faults=restore,partition"]);
    assert!(run.status.success() && printed(&run).contains("fault `restore`"), "{}", printed(&run));
}

#[test]
fn a_seed_determines_the_whole_history() {
    // Restores bring in Raft and shared state.
    for faults in [&[][..], &["--faults=restore,power-cut,move"]] {
        let arguments =
            [&["sessions", "--seeds=1..2", "--seconds=20", "--verbose", "--no-shrink"], faults].concat();
        let first = printed(&torture(&arguments));
        assert!(first.matches(" as packet ").count() > 100, "{first}");
        assert_eq!(first, printed(&torture(&arguments)));
    }
}

#[test]
fn a_seed_determines_the_whole_history_of_a_deployment() {
    let arguments = ["deployment", "--seeds=1..2", "--seconds=12", "--verbose", "--no-shrink"];
    let first = printed(&torture(&arguments));
    assert!(first.matches(" as packet ").count() > 50, "{first}");
    assert_eq!(first, printed(&torture(&arguments)));
}
