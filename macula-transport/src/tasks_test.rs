use std::time::Duration;

use macula_proto::erase::boxed;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::*;

#[tokio::test(start_paused = true)]
async fn blocking_work_returns_its_output_or_its_panic() {
    assert_eq!(spawn_blocking(|| "done").await.unwrap(), "done");
    assert!(spawn_blocking::<()>(|| panic!("failed")).await.unwrap_err().is_panic());
}

#[tokio::test(start_paused = true)]
async fn outputs_arrive_as_the_tasks_end() {
    let mut tasks = TaskSet::default();
    for secs in [3, 1, 2] {
        tasks.spawn(boxed(async move {
            sleep(Duration::from_secs(secs)).await;
            secs
        }));
    }
    assert_eq!(tasks.join_next().await.unwrap().unwrap(), 1);
    assert_eq!(tasks.join_all().await, [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_set_aborts_its_tasks_unless_they_are_detached() {
    for is_detached in [false, true] {
        let (sender, receiver) = oneshot::channel();
        let mut tasks = TaskSet::default();
        tasks.spawn(boxed(async { sender.send(()) }));
        if is_detached {
            tasks.detach_all();
        }
        drop(tasks);
        assert_eq!(receiver.await.is_ok(), is_detached);
    }
}
