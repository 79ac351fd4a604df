//! Keyboard input for the interactive examples.

use tokio::sync::mpsc;

/// Returns a channel of lines from stdin. A separate thread reads them, because reading stdin blocks.
pub(crate) fn stdin_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    receiver
}
