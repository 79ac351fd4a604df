//! `top`: a live, full-screen view of a node.

mod frame;
mod keys;
mod sample;

use std::pin::pin;
use std::time::{SystemTime, UNIX_EPOCH};

use macula_console::api::Status;
use macula_proto::erase::boxed;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::names;
use crate::cli;
use crate::client::Client;
use crate::error::CliError;
use crate::output;
use crate::signals::{Signals, stop_requested};
use crate::sys::signal::SCREEN_CHANGES;
use crate::terminal::{self, Screen};

use frame::{Frame, summary};
use keys::{Key, keys};
use sample::{PERIOD, Sample, View, follow};

pub(crate) async fn top(client: &Client, args: &cli::Top) -> Result<(), CliError> {
    // Report a missing node like any other command, before taking over the screen.
    client.get::<Status>("/v1/status").await?;
    match args.once || !output::is_human_readable() || !terminal::has_screen() {
        true => once(client).await,
        false => on_screen(client).await,
    }
}

/// Prints one snapshot, with rates measured over one second.
async fn once(client: &Client) -> Result<(), CliError> {
    names::refresh(client).await;
    let before = Sample::take(client, View::Members).await?;
    sleep(PERIOD).await;
    let now = Sample::take(client, View::Members).await?;
    let rates = now.rates_since(&before);
    output::one(&json!({ "status": now.status, "rates": rates }), || {
        summary(&now, &rates, now_ms()).join("\n")
    })
}

async fn on_screen(client: &Client) -> Result<(), CliError> {
    let failed = |error| CliError::io("the terminal")(error);
    let mut signal = pin!(stop_requested());
    let mut changes = Signals::of(SCREEN_CHANGES)?;
    let view = watch::Sender::default();
    let (samples, mut sampled) = mpsc::channel(1);
    let following = tokio::spawn(boxed(follow(client.clone(), view.subscribe(), samples)));
    let mut keyboard = tokio::io::stdin();
    let mut typed = [0; 64];
    let mut frame = Frame::default();
    let mut is_stopped = false;
    let screen = Screen::open().map_err(failed)?;
    loop {
        if !is_stopped {
            screen.draw(&frame.lines(terminal::size(), now_ms())).map_err(failed)?;
        }
        let mut pressed = Vec::new();
        tokio::select! {
            biased;
            outcome = &mut signal => return outcome,
            _ = changes.next() => screen.enter().map_err(failed)?,
            read = keyboard.read(&mut typed) => match read.map_err(failed)? {
                0 => return Ok(()),
                count => pressed = keys(&typed[..count]),
            },
            sample = sampled.recv() => match sample {
                Some(sample) => frame.update(sample),
                None => return Err(CliError::broken("the sampling task has failed")),
            },
        }
        // An event after a suspend means that the process has been resumed.
        if std::mem::take(&mut is_stopped) {
            screen.enter().map_err(failed)?;
        }
        for key in pressed {
            match key {
                Key::Quit => {
                    following.abort();
                    return Ok(());
                }
                Key::Suspend => {
                    screen.suspend();
                    is_stopped = true;
                }
                key => frame.press(key),
            }
        }
        view.send_if_modified(|view| std::mem::replace(view, frame.view) != frame.view);
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
