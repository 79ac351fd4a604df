//! Memory accounting for one client's queue.

use std::sync::Arc;

use macula_gateway_clients::message::Routed;
use macula_gateway_clients::quota::{Charge, Quota};

use crate::delivery::Delivery;

/// Approximate memory for one queue entry, in bytes.
const ENTRY_BYTES: u64 = 96;

/// Size in bytes above which a queue is considered backlogged.
const BACKLOG_BYTES: u64 = 1024 * 1024;

/// A queue's memory usage, charged against `gateway.queue_total_bytes_max`.
#[derive(Debug, Default)]
pub(crate) struct Occupancy {
    payload_bytes: usize,
    charges: Option<Charges>,
}

#[derive(Debug)]
struct Charges {
    /// Memory for entries and messages, charged to the user.
    user: Charge,
    /// Memory for entries, charged to the gateway total. Messages are charged separately, once for all queues.
    total: Charge,
}

impl Occupancy {
    pub(crate) fn new(quota: &Quota, user: &Arc<str>) -> Self {
        let charges = Charges { user: quota.user(user).charge(0), total: quota.total().charge(0) };
        Self { payload_bytes: 0, charges: Some(charges) }
    }

    pub(super) const fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Checks whether the quota has room for `message`.
    ///
    /// Backlogged and offline clients may each use only part of the user's limit, so that they cannot starve
    /// connected clients that keep up.
    pub(super) fn admits(&self, message: &Routed, is_connected: bool) -> bool {
        let Some(Charges { user, .. }) = &self.charges else { return true };
        let percent = match (is_connected, user.amount() > BACKLOG_BYTES) {
            (true, false) => 100,
            (true, true) | (false, false) => 87,
            (false, true) => 75,
        };
        user.account().check(ENTRY_BYTES + message.footprint(), percent).is_ok()
    }

    pub(super) fn add(&mut self, delivery: &Delivery) {
        self.payload_bytes += delivery.message.payload.bytes.len();
        if let Some(Charges { user, total }) = &self.charges {
            delivery.message.charge_to(total.account());
            total.add(ENTRY_BYTES);
            user.add(ENTRY_BYTES + delivery.message.footprint());
        }
    }

    pub(super) fn remove(&mut self, delivery: &Delivery) {
        self.payload_bytes -= delivery.message.payload.bytes.len();
        if let Some(Charges { user, total }) = &self.charges {
            total.subtract(ENTRY_BYTES);
            user.subtract(ENTRY_BYTES + delivery.message.footprint());
        }
    }
}
