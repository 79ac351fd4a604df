use macula_config::data_dir::restore_record::*;

use super::*;

#[test]
fn node_resumes_once_it_has_seen_every_member_that_it_learns_of() {
    let [anna, ben] = [1, 2].map(|n| NodeId::from_bytes([n; 32]));
    let start = Instant::now();
    let mut progress = Progress::default();
    let mut observe = |members: &[_], secs| progress.observe(members, start + Duration::from_secs(secs));
    assert!(!observe(&[], 60), "members may have joined after the backup");
    assert!(!observe(&[(anna, true)], 61));
    assert!(!observe(&[(anna, true), (ben, false)], 90));
    assert!(observe(&[(anna, false), (ben, true)], 91));
}

#[test]
fn node_does_not_resume_while_its_clock_is_behind_the_members() {
    let members = [(NodeId::from_bytes([1; 32]), true)];
    let start = Instant::now();
    let mut progress = Progress { clock_lag_secs: 3_600, ..Progress::default() };
    assert!(!progress.observe(&members, start) && !progress.observe(&members, start + LEARNING_TIME));
    progress.clock_lag_secs = 0;
    assert!(progress.observe(&members, start + LEARNING_TIME));
}

#[tokio::test]
async fn admission_survives_a_restart_while_a_member_is_absent() {
    let directory = tempfile::tempdir().unwrap();
    RestoreRecord::default().write(directory.path()).unwrap();
    let open = || Restoration::open(directory.path(), false).unwrap();
    let members = [(NodeId::from_bytes([1; 32]), true), (NodeId::from_bytes([2; 32]), false)];
    open().review(&members, 0).await.unwrap();
    assert!(open().record().was_admitted && !open().has_resumed());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_copied_node_waits_for_one_member() {
    let directory = tempfile::tempdir().unwrap();
    let data = DataDir::open(directory.path()).unwrap();
    let start = || Restoration::at_start(&data, false);
    for file in [data.key_file(), data.sites_file()] {
        std::fs::write(file, "").unwrap();
    }
    assert!(start().is_none() && start().is_none());
    std::fs::write(data.path().join(STAMP_FILE), "1").unwrap();
    start().unwrap().review(&[], 0).await.unwrap();
    assert!(start().unwrap().member_wait_reason().is_some(), "all other members may have been stopped");
    for is_alive in [false, true] {
        let members = [(NodeId::from_bytes([1; 32]), is_alive), (NodeId::from_bytes([2; 32]), false)];
        start().unwrap().review(&members, 0).await.unwrap();
        assert_eq!(start().unwrap().member_wait_reason().is_none(), is_alive);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_copy_waits_even_if_it_cannot_write_its_record() {
    let directory = tempfile::tempdir().unwrap();
    let data = DataDir::open(directory.path()).unwrap();
    for file in [data.key_file(), data.sites_file(), data.path().join(STAMP_FILE)] {
        std::fs::write(file, "1").unwrap();
    }
    std::fs::create_dir(data.path().join(FILE)).unwrap();
    assert!(Restoration::at_start(&data, false).unwrap().member_wait_reason().is_some());
    assert_eq!(recorded_generation(&data), Some(1), "the next start must notice the copy again");
}

#[test]
fn damaged_record_makes_the_node_wait() {
    let directory = tempfile::tempdir().unwrap();
    assert!(Restoration::open(directory.path(), false).is_none());
    std::fs::write(directory.path().join(FILE), "{").unwrap();
    assert!(Restoration::open(directory.path(), false).unwrap().member_wait_reason().is_some());
}

#[cfg(feature = "coordination")]
#[test]
fn groups_wait_for_a_clock_that_precedes_the_backup() {
    let directory = tempfile::tempdir().unwrap();
    let wait = |taken_ms| {
        RestoreRecord { taken_ms, has_resumed: true, ..RestoreRecord::default() }
            .write(directory.path())
            .unwrap();
        Restoration::open(directory.path(), false).unwrap().group_wait_reason()
    };
    assert_eq!(wait(1), None);
    assert!(wait(u64::MAX).unwrap().contains("set the clock"));
}

#[tokio::test]
async fn an_operator_can_overrule_the_date_of_a_backup() {
    let directory = tempfile::tempdir().unwrap();
    RestoreRecord { taken_ms: u64::MAX, ..RestoreRecord::default() }.write(directory.path()).unwrap();
    for was_waiting in [true, false] {
        let restoration = Restoration::open(directory.path(), false).unwrap();
        assert_eq!(restoration.trust_clock().await.unwrap(), was_waiting);
        assert_eq!(restoration.clock_wait_reason(), None);
    }
}
