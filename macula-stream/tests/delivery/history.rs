//! Checks the deliveries of numbered readings, which the publishers take turns to publish.

pub(crate) struct History {
    publishers: usize,
    /// For each reading, whether it must arrive: it was acknowledged, and a surviving disk held it.
    pub(crate) required: Vec<bool>,
    /// The delivered readings, in the order of their sequence numbers.
    pub(crate) delivered: Vec<usize>,
    misnumbered: usize,
}

/// Counts of readings that broke a guarantee.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Violations {
    lost: usize,
    duplicated: usize,
    reordered: usize,
    /// Deliveries that skipped a sequence number, or reused the number of another reading.
    misnumbered: usize,
}

impl History {
    pub(crate) const fn new(publishers: usize) -> Self {
        Self { publishers, required: Vec::new(), delivered: Vec::new(), misnumbered: 0 }
    }

    /// Records a delivery. A reading may be repeated with the same sequence number, as after a power cut.
    pub(crate) fn deliver(&mut self, sequence: u64, reading: usize) {
        let index = sequence as usize - 1;
        if let Some(earlier) = self.delivered.get(index) {
            self.misnumbered += usize::from(*earlier != reading);
        } else {
            self.misnumbered += usize::from(index != self.delivered.len());
            self.delivered.push(reading);
        }
    }

    pub(crate) fn violations(&self) -> Violations {
        let mut violations = Violations { misnumbered: self.misnumbered, ..Violations::default() };
        let mut missing = self.required.clone();
        let mut seen = vec![false; self.required.len()];
        let mut latest = vec![0; self.publishers];
        for &reading in &self.delivered {
            let latest = &mut latest[reading % self.publishers];
            if seen[reading] {
                violations.duplicated += 1;
            } else if reading < *latest {
                violations.reordered += 1;
            }
            *latest = reading.max(*latest);
            seen[reading] = true;
            missing[reading] = false;
        }
        violations.lost = missing.iter().filter(|is_missing| **is_missing).count();
        violations
    }
}

#[test]
fn injected_bugs_are_detected() {
    // Two publishers, whose reading 4 was not acknowledged.
    let check = |deliveries: &[(u64, usize)]| {
        let mut history = History::new(2);
        history.required = vec![true, true, true, true, false];
        for &(sequence, reading) in deliveries {
            history.deliver(sequence, reading);
        }
        history.violations()
    };
    let none = Violations::default;
    assert_eq!(check(&[(1, 1), (2, 3), (2, 3), (3, 0), (4, 2)]), none());
    assert_eq!(check(&[(1, 0), (2, 1), (3, 2), (4, 4)]), Violations { lost: 1, ..none() });
    assert_eq!(check(&[(1, 0), (2, 1), (3, 2), (4, 3), (5, 0)]), Violations { duplicated: 1, ..none() });
    assert_eq!(check(&[(1, 2), (2, 1), (3, 0), (4, 3)]), Violations { reordered: 1, ..none() });
    assert_eq!(check(&[(1, 0), (2, 1), (3, 2), (5, 3)]), Violations { misnumbered: 1, ..none() });
    assert_eq!(check(&[(1, 0), (2, 1), (3, 2), (4, 3), (4, 4)]), Violations { misnumbered: 1, ..none() });
}
