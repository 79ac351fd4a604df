//! Wing and Gong's search for a linearization, with Lowe's memoization.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, DefaultHasher};

use super::failure::Stuck;
use super::history::Operation;
use super::model::Model;

/// Number of operations from the end of the best order that a failure report shows.
const REPORTED_TAIL: usize = 8;

/// Searches for an order of `operations` that the model allows, and returns the number of steps taken.
///
/// Each visited configuration, meaning the set of linearized operations and the model's state, is memoized.
/// The set of completed operations is represented by a 128-bit sum of pseudo-random weights. A collision
/// skips an untried order, which may cause a false failure once in 2^90 histories but never hides a real one.
///
/// Incomplete operations (those with an unknown outcome) are expensive, since each may or may not have taken
/// effect. They are tried only when no completed operation fits and only if they change the state, earliest
/// first among equal calls. A configuration is pruned if it was already reached with a subset of the same
/// incomplete operations.
pub(super) fn search<M: Model>(
    operations: &[Operation<M::Call, M::Return>],
    model: M,
    steps_max: u64,
) -> Result<u64, Stuck<M>> {
    Search::new(operations, model).run(steps_max)
}

/// A hash map with deterministic iteration order.
type Map<K, V> = HashMap<K, V, BuildHasherDefault<DefaultHasher>>;

/// A bit set of incomplete operations.
type Opened = Box<[u64]>;

struct Search<'a, M: Model> {
    operations: &'a [Operation<M::Call, M::Return>],
    model: M,
    /// Invocations and responses of completed operations, by time.
    ended: List,
    /// Invocations of incomplete operations.
    open: List,
    /// The event at each position of `ended` and `open`.
    marks: Vec<Mark>,
    /// Position of each operation's response.
    ends: Vec<usize>,
    state: M::State,
    done: u128,
    /// Number of completed operations not yet linearized.
    missing: usize,
    /// Positions of the linearized operations, each with the preceding state.
    order: Vec<(usize, M::State)>,
    /// For each visited configuration, the minimal sets of incomplete operations that reached it.
    tried: Map<(u128, M::State), Vec<Opened>>,
    /// The incomplete operations that have been linearized.
    opened: Opened,
    /// Maps the position of each incomplete operation to its bit in `opened`, and to the bit of the previous
    /// incomplete operation with an equal call.
    bits: Map<usize, (usize, Option<usize>)>,
    best: Option<Stuck<M>>,
    best_position: usize,
}

#[derive(Clone, Copy)]
struct Mark {
    operation: usize,
    is_end: bool,
    is_open: bool,
}

/// The next step of the search.
enum Next {
    /// Try completed operations from this position.
    Ended(usize),
    /// Try incomplete operations from position `from` that were invoked before position `before`.
    Open {
        from: usize,
        before: usize,
    },
    Back,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(operations: &'a [Operation<M::Call, M::Return>], model: M) -> Self {
        let mut times: Vec<(u64, bool, usize)> = Vec::with_capacity(operations.len() * 2);
        for (index, operation) in operations.iter().enumerate() {
            times.push((operation.invoked, false, index));
            times.extend(operation.returned.as_ref().map(|returned| (returned.time, true, index)));
        }
        times.sort_unstable();
        let mark = |&(_, is_end, operation): &(u64, bool, usize)| {
            let is_open = operations[operation].returned.is_none();
            Mark { operation, is_end, is_open }
        };
        // Position 0 is the list sentinel.
        let nothing = Mark { operation: 0, is_end: false, is_open: false };
        let marks: Vec<Mark> = std::iter::once(nothing).chain(times.iter().map(mark)).collect();
        let mut ends = vec![0; operations.len()];
        marks
            .iter()
            .enumerate()
            .filter(|(_, mark)| mark.is_end)
            .for_each(|(position, mark)| ends[mark.operation] = position);
        let positions =
            |open: bool| marks.iter().enumerate().skip(1).filter(move |(_, mark)| mark.is_open == open);
        let bits = bits_of(operations, positions(true).map(|(position, mark)| (position, mark.operation)));
        Self {
            ended: List::new(marks.len(), positions(false).map(|(position, _)| position)),
            open: List::new(marks.len(), positions(true).map(|(position, _)| position)),
            missing: operations.iter().filter(|operation| operation.returned.is_some()).count(),
            state: model.start(),
            operations,
            model,
            marks,
            ends,
            done: 0,
            order: Vec::new(),
            tried: Map::default(),
            opened: vec![0; bits.len().div_ceil(64)].into(),
            bits,
            best: None,
            best_position: 0,
        }
    }

    fn run(mut self, steps_max: u64) -> Result<u64, Stuck<M>> {
        let mut steps = 0;
        let mut next = Next::Ended(self.ended.first());
        while self.missing > 0 {
            steps += 1;
            if steps > steps_max {
                let best = self.best.take().unwrap_or_else(|| self.stuck(self.ended.first()));
                return Err(Stuck { undecided: true, ..best });
            }
            next = match next {
                Next::Ended(position) if self.marks[position].is_end => {
                    self.note(position);
                    Next::Open { from: self.open.first(), before: position }
                }
                Next::Ended(position) => match self.take(position) {
                    true => Next::Ended(self.ended.first()),
                    false => Next::Ended(self.ended.after(position)),
                },
                Next::Open { from, before } if from != 0 && from < before => match self.take(from) {
                    true => Next::Ended(self.ended.first()),
                    false => Next::Open { from: self.open.after(from), before },
                },
                Next::Open { .. } => Next::Back,
                Next::Back => match self.put_back() {
                    Some(next) => next,
                    None => return Err(self.best.take().unwrap_or_else(|| self.stuck(self.ended.first()))),
                },
            };
        }
        Ok(steps)
    }

    /// Linearizes the operation at `position` if the model allows it and the configuration is new.
    fn take(&mut self, position: usize) -> bool {
        let mark = self.marks[position];
        let operation = &self.operations[mark.operation];
        let value = operation.returned.as_ref().map(|returned| &returned.value);
        let Some(state) = self.model.step(&self.state, &operation.call, value) else { return false };
        if mark.is_open && (state == self.state || !self.open_bit(position)) {
            return false;
        }
        let done = if mark.is_open { self.done } else { self.done.wrapping_add(weight(mark.operation)) };
        if !is_new(self.tried.entry((done, state.clone())).or_default(), &self.opened) {
            self.close_bit(position);
            return false;
        }
        self.order.push((position, std::mem::replace(&mut self.state, state)));
        self.done = done;
        if mark.is_open {
            self.open.take(position);
        } else {
            self.ended.take(position);
            self.ended.take(self.ends[mark.operation]);
            self.missing -= 1;
        }
        true
    }

    /// Undoes the most recently linearized operation, and returns the next alternative to try.
    fn put_back(&mut self) -> Option<Next> {
        let (position, state) = self.order.pop()?;
        let mark = self.marks[position];
        self.state = state;
        if mark.is_open {
            self.close_bit(position);
            self.open.put_back(position);
            return Some(Next::Open { from: self.open.after(position), before: self.first_end() });
        }
        self.done = self.done.wrapping_sub(weight(mark.operation));
        self.ended.put_back(self.ends[mark.operation]);
        self.ended.put_back(position);
        self.missing += 1;
        Some(Next::Ended(self.ended.after(position)))
    }

    /// Marks an incomplete operation as linearized, unless an earlier equal call is still unused.
    fn open_bit(&mut self, position: usize) -> bool {
        let Some((bit, twin)) = self.bits.get(&position).copied() else { return false };
        if twin.is_some_and(|twin| self.opened[twin / 64] >> (twin % 64) & 1 == 0) {
            return false;
        }
        self.opened[bit / 64] |= 1 << (bit % 64);
        true
    }

    fn close_bit(&mut self, position: usize) {
        if let Some((bit, _)) = self.bits.get(&position) {
            self.opened[bit / 64] &= !(1 << (bit % 64));
        }
    }

    fn first_end(&self) -> usize {
        let mut position = self.ended.first();
        while !self.marks[position].is_end {
            position = self.ended.after(position);
        }
        position
    }

    /// Records the current order as the best one if it got stuck at a later response than any order before
    /// it.
    fn note(&mut self, position: usize) {
        if position > self.best_position {
            self.best_position = position;
            self.best = Some(self.stuck(position));
        }
    }

    fn stuck(&self, position: usize) -> Stuck<M> {
        let operation = |position: &usize| self.marks[*position].operation;
        let mut window: Vec<usize> = self.ended.until(position).chain(self.open.until(position)).collect();
        window.retain(|position| !self.marks[*position].is_end);
        let from = self.order.len().saturating_sub(REPORTED_TAIL);
        Stuck {
            at: operation(&position),
            done: self.order.len(),
            last_done: self.order[from..].iter().map(|(position, _)| operation(position)).collect(),
            state: self.state.clone(),
            window: window.iter().map(operation).collect(),
            undecided: false,
        }
    }
}

/// A doubly linked list of positions, whose removals can be undone in reverse order. Position 0 is the
/// sentinel.
struct List {
    after: Vec<usize>,
    before: Vec<usize>,
}

impl List {
    fn new(len: usize, positions: impl Iterator<Item = usize>) -> Self {
        let mut list = Self { after: vec![0; len], before: vec![0; len] };
        let mut last = 0;
        for position in positions {
            list.after[last] = position;
            list.before[position] = last;
            last = position;
        }
        list.before[0] = last;
        list
    }

    fn first(&self) -> usize {
        self.after[0]
    }

    fn after(&self, position: usize) -> usize {
        self.after[position]
    }

    fn take(&mut self, position: usize) {
        let before = self.before[position];
        let after = self.after[position];
        self.after[before] = after;
        self.before[after] = before;
    }

    fn put_back(&mut self, position: usize) {
        let before = self.before[position];
        let after = self.after[position];
        self.after[before] = position;
        self.before[after] = position;
    }

    /// Returns the positions before `end`.
    fn until(&self, end: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(self.first()), |position| Some(self.after(*position)))
            .take_while(move |position| *position != 0 && *position < end)
    }
}

/// Maps the position of each incomplete operation to its index in the bitset and the index of the most recent
/// incomplete operation with an identical call, if any.
fn bits_of<C: PartialEq, R>(
    operations: &[Operation<C, R>],
    open: impl Iterator<Item = (usize, usize)>,
) -> Map<usize, (usize, Option<usize>)> {
    let mut calls: Vec<&C> = Vec::new();
    let mut bits = Map::default();
    for (bit, (position, operation)) in open.enumerate() {
        let call = &operations[operation].call;
        bits.insert(position, (bit, calls.iter().rposition(|before| *before == call)));
        calls.push(call);
    }
    bits
}

/// Adds `opened` to `known`, replacing its supersets. Returns `false` if a subset is already known.
fn is_new(known: &mut Vec<Opened>, opened: &[u64]) -> bool {
    let within =
        |small: &[u64], large: &[u64]| small.iter().zip(large).all(|(small, large)| small & !large == 0);
    if known.iter().any(|known| within(known, opened)) {
        return false;
    }
    known.retain(|known| !within(opened, known));
    known.push(opened.into());
    true
}

/// Returns a pseudo-random weight for an operation, from two rounds of SplitMix64.
fn weight(operation: usize) -> u128 {
    let mix = |seed: u64| {
        let mut z = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let seed = operation as u64 * 2;
    u128::from(mix(seed)) << 64 | u128::from(mix(seed + 1))
}
