//! Bulk transfers through modelled bottlenecks, in simulated time.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::super::testing::{config, numbered, start};
use crate::{Bottleneck, LaneId, LineFaults, MemoryUdp, Transport as _};

const BYTES_PER_SEC: u64 = 1_000_000;
const DELAY: Duration = Duration::from_millis(50);
const FRAME_BYTES: usize = 16_000;
const SPAN: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Transfer {
    /// Payload rate as a share of the link's capacity.
    utilisation: f64,
    /// Dropped packets as a share of all packets sent.
    loss: f64,
}

/// Sends as much as possible for [`SPAN`].
async fn transfer(queue: Duration, loss: f64) -> Transfer {
    let network = MemoryUdp::default();
    let lines = [LineFaults::default(), LineFaults::default()];
    let [sender, receiver] = lines.each_ref().map(|line| {
        let mut config = config();
        config.memory_udp = Some(network.clone());
        config.line_faults = Some(line.clone());
        config.mtu_max = 1_452;
        start(config)
    });
    let bottleneck = Bottleneck { delay: DELAY, bytes_per_sec: BYTES_PER_SEC, queue, loss };
    lines[0].narrow(receiver.addr(), bottleneck);
    lines[1].narrow(sender.addr(), bottleneck);
    let lane = sender.knows(&receiver).transport.lane(receiver.id(), LaneId::DATA).await.unwrap();
    let mut frames = 0;
    let sending = async { while lane.send(numbered(0, FRAME_BYTES)).await.is_ok() {} };
    let receiving = async {
        loop {
            receiver.until_lane_number().await;
            frames += 1;
        }
    };
    let _ = timeout_at(Instant::now() + SPAN, async { tokio::join!(sending, receiving) }).await;
    Transfer {
        utilisation: (frames * FRAME_BYTES) as f64 / (BYTES_PER_SEC * SPAN.as_secs()) as f64,
        loss: lines[0].lost() as f64 / (lines[0].lost() + lines[0].late()) as f64,
    }
}

#[tokio::test(start_paused = true)]
async fn random_loss_neither_idles_a_link_nor_overflows_its_queue() {
    let transfer = transfer(8 * DELAY, 0.01).await;
    assert!(transfer.utilisation > 0.7 && transfer.loss < 0.03, "{transfer:?}");
}

#[tokio::test(start_paused = true)]
async fn heavy_loss_without_a_queue_is_congestion() {
    let transfer = transfer(DELAY / 3, 0.0).await;
    assert!(transfer.utilisation > 0.7 && transfer.loss < 0.06, "{transfer:?}");
}
