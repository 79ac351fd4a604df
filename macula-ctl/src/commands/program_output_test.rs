use std::io::Write;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;

use super::*;

#[tokio::test]
async fn output_ends_on_exit_while_the_pipe_stays_open() {
    let (pipe, mut program) = io::pipe().unwrap();
    let ended = CancellationToken::new();
    let mut written = ProgramOutput::new(Receiver::from_owned_fd(pipe.into()).unwrap(), &ended);
    program.write_all(b"one").unwrap();
    let mut text = [0; 3];
    written.read_exact(&mut text).await.unwrap();
    program.write_all(b"two").unwrap();
    ended.cancel();
    let mut rest = String::new();
    written.read_to_string(&mut rest).await.unwrap();
    assert_eq!((&text, rest.as_str()), (b"one", "two"));
    program.write_all(b"nobody reads this").unwrap();
    assert_eq!(written.read(&mut text).await.unwrap(), 0);
}

#[tokio::test]
async fn pending_read_wakes_on_exit() {
    let (pipe, _held) = io::pipe().unwrap();
    let ended = CancellationToken::new();
    let mut written = ProgramOutput::new(Receiver::from_owned_fd(pipe.into()).unwrap(), &ended);
    let mut rest = String::new();
    let (read, ()) = tokio::join!(written.read_to_string(&mut rest), async { ended.cancel() });
    assert_eq!(read.unwrap(), 0);
}
