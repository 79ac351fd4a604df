//! Forwards IP packets between two TUN devices, with a fixed delay and independent random losses.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use tun_rs::{DeviceBuilder, SyncDevice};

use crate::protocol::{print_line, text};

const MTU: u16 = 1_500;
/// Capacity of each direction, which is enough for 15 Gbit/s at 50 ms. When it is full, packets wait in the
/// device's queue, and the kernel drops any excess.
const QUEUE_PACKETS: usize = 64 * 1024;

struct Packet {
    due: Instant,
    bytes: Vec<u8>,
}

/// Creates the devices, which are down and have no address, and forwards until standard input is closed.
pub(crate) fn run(names: [&str; 2], delay: Duration, loss: f64) -> Result<(), String> {
    let create = |name| {
        let device = DeviceBuilder::new().name(name).mtu(MTU).enable(false).build_sync();
        device.map(Arc::new).map_err(|cause| format!("cannot create the TUN device `{name}`: {cause}"))
    };
    let first = create(names[0])?;
    let second = create(names[1])?;
    for (from, to) in [(first.clone(), second.clone()), (second, first)] {
        let (sender, receiver) = sync_channel(QUEUE_PACKETS);
        thread::spawn(move || admit(&from, delay, loss, &sender));
        thread::spawn(move || deliver(receiver, &to));
    }
    print_line("ready");
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop).map_err(text)
}

fn admit(device: &SyncDevice, delay: Duration, loss: f64, line: &SyncSender<Packet>) {
    let mut buffer = [0; MTU as usize];
    loop {
        let length = match device.recv(&mut buffer) {
            Ok(length) => length,
            Err(cause) => return eprintln!("error: cannot read from a TUN device: {cause}"),
        };
        if fastrand::f64() < loss {
            continue;
        }
        if line.send(Packet { due: Instant::now() + delay, bytes: buffer[..length].to_vec() }).is_err() {
            return;
        }
    }
}

fn deliver(line: Receiver<Packet>, device: &SyncDevice) {
    for packet in line {
        thread::sleep(packet.due.saturating_duration_since(Instant::now()));
        // Fails while the device is down, which loses the packet as on any other link.
        let _ = device.send(&packet.bytes);
    }
}
