//! Races the alternative addresses of a peer with staggered starts, as in RFC 8305.

use std::time::Duration;

use macula_proto::erase::boxed;
use tokio::time::sleep;

use crate::tasks::TaskSet;

/// Returns the result of the first attempt that succeeds, and cancels the others.
///
/// The attempts start in order, each when an earlier one fails or `stagger` after the previous one.
///
/// # Errors
/// Returns the errors in the order in which the attempts failed.
pub async fn race<T, E, F>(attempts: impl IntoIterator<Item = F>, stagger: Duration) -> Result<T, Vec<E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut left = attempts.into_iter().peekable();
    let mut running = TaskSet::default();
    let mut errors = Vec::new();
    loop {
        if let Some(attempt) = left.next() {
            running.spawn(boxed(attempt));
        }
        let has_more = left.peek().is_some();
        tokio::select! {
            ended = running.join_next() => match ended {
                Some(Ok(Ok(won))) => return Ok(won),
                Some(Ok(Err(error))) => errors.push(error),
                Some(Err(_panicked)) => {}
                None => return Err(errors),
            },
            () = sleep(stagger), if has_more => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    async fn attempt(secs: u64, result: Result<u8, u8>) -> Result<u8, u8> {
        sleep(Duration::from_secs(secs)).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn silent_attempt_costs_the_stagger_and_a_failed_one_nothing() {
        let stagger = Duration::from_secs(2);
        let began = Instant::now();
        assert_eq!(race([attempt(600, Ok(1)), attempt(0, Err(2)), attempt(1, Ok(3))], stagger).await, Ok(3));
        assert_eq!(began.elapsed(), Duration::from_secs(3));
        assert_eq!(race([attempt(9, Err(1)), attempt(0, Err(2))], stagger).await, Err(vec![2, 1]));
    }
}
