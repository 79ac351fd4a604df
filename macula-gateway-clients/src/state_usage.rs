//! Charges users for the shared objects and retained values that they have added.
//!
//! Objects do not record users. A user is therefore charged for the growth that its changes cause, up to the object's
//! current size. All other data counts towards the total only, and so reduces every user's share.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use macula::{Name, State};
use parking_lot::Mutex;

use crate::quota::{Charge, Exceeded, Quota};

/// Upper bound of the memory that a new object, field or retained value takes besides its names and its content.
pub const OVERHEAD_BYTES: usize = 768;

/// Number of objects whose size one review checks.
const REVIEW_OBJECTS: usize = 256;

/// The users' charges for the state of one realm.
pub struct StateUsage {
    state: State,
    table: Mutex<UsageTable>,
}

#[derive(Default)]
struct UsageTable {
    charges: BTreeMap<UserObject, Charge>,
    /// The entry after which the next review starts.
    reviewed: Option<UserObject>,
    total: Option<Charge>,
}

type UserObject = (Arc<str>, Name);

/// Room for a change in progress. Dropping it charges the user for the actual growth.
pub struct StateReservation<'a> {
    usage: &'a StateUsage,
    object: UserObject,
    bytes_before: u64,
    of_user: Charge,
    _of_total: Charge,
}

impl StateUsage {
    pub fn new(state: State) -> Self {
        Self { state, table: Mutex::default() }
    }

    /// Releases the charges for some of the objects that have shrunk, expired or been deleted elsewhere.
    pub fn review(&self, quota: &Quota) {
        // While there is plenty of room, an idle gateway does nothing.
        if quota.warning().is_some() {
            self.review_next(quota, REVIEW_OBJECTS);
        }
    }

    /// Updates the usage before a change, and returns whether the user has room for `bytes`.
    pub fn refresh(&self, quota: &Quota, user: &Arc<str>, bytes: u64) -> bool {
        let account = quota.user(user);
        // A change adds at most one entry, so reviewing two keeps obsolete ones from accumulating.
        self.review_next(quota, if account.has_room(bytes) { 2 } else { REVIEW_OBJECTS });
        account.has_room(bytes)
    }

    /// Reserves `bytes` for a change to the object `name`. A change that needs none is never refused.
    pub fn reserve(
        &self,
        quota: &Quota,
        user: &Arc<str>,
        name: Name,
        bytes: u64,
    ) -> Result<StateReservation<'_>, Exceeded> {
        let account = quota.user(user);
        Ok(StateReservation {
            usage: self,
            of_user: if bytes == 0 { account.charge(0) } else { account.try_charge(bytes)? },
            _of_total: quota.total().charge(bytes),
            bytes_before: self.size(&name),
            object: (user.clone(), name),
        })
    }

    /// Visits each charge with the name of its object.
    pub fn for_each(&self, visit: &mut dyn FnMut(&str, &Charge)) {
        for ((_, name), charge) in &self.table.lock().charges {
            visit(name.as_str(), charge);
        }
    }

    /// Reinstates a charge from before a restart.
    pub fn restore(&self, name: Name, charge: Charge) {
        self.table.lock().charges.entry((charge.user().into(), name)).or_insert(charge);
    }

    pub fn size(&self, name: &Name) -> u64 {
        self.state.memory_bytes(name) as u64
    }

    fn review_next(&self, quota: &Quota, objects: usize) {
        let mut table = self.table.lock();
        let total = table.total.get_or_insert_with(|| quota.total().charge(0));
        total.set(self.state.status().map_or(0, |status| status.bytes as u64));
        for _ in 0..objects.min(table.charges.len()) {
            let after = table.reviewed.take().map_or(Bound::Unbounded, Bound::Excluded);
            let next = table.charges.range((after, Bound::Unbounded)).next();
            let Some((object, _)) = next.or_else(|| table.charges.first_key_value()) else { return };
            let object = object.clone();
            table.cap(&object, self.size(&object.1));
            table.reviewed = Some(object);
        }
    }
}

impl UsageTable {
    fn cap(&mut self, object: &UserObject, bytes: u64) {
        if bytes == 0 {
            self.charges.remove(object);
        } else if let Some(charge) = self.charges.get(object) {
            charge.set(charge.amount().min(bytes));
        }
    }
}

impl Drop for StateReservation<'_> {
    fn drop(&mut self) {
        let bytes = self.usage.size(&self.object.1);
        // Growth beyond the reservation comes from concurrent changes.
        let growth = bytes.saturating_sub(self.bytes_before).min(self.of_user.amount());
        let mut table = self.usage.table.lock();
        if growth > 0 {
            let new = || self.of_user.account().charge(0);
            table.charges.entry(self.object.clone()).or_insert_with(new).add(growth);
        }
        table.cap(&self.object, bytes);
    }
}
