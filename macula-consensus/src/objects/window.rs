//! Duplicate detection for a session's requests.

use std::collections::VecDeque;

use super::position::RequestId;

/// Number of ids per bitmap word.
const WORD: u64 = 64;

/// Maximum number of bitmap words. Ids that are 4,096 or more below the highest id are forgotten, unless all
/// lower ids have been seen.
const WORDS_MAX: usize = 64;

/// A sliding bitmap of the request ids seen in a session, regardless of their outcome. It tolerates requests
/// that arrive thousands of ids out of order, and needs a single word if they arrive in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RequestWindow {
    /// First id covered by `seen`, a multiple of 64.
    from: u64,
    /// Ids below this are no longer tracked. All ids in `late..from` have been seen.
    late: u64,
    /// Bitmap starting at `from`. The first word is never full, and the last is never empty.
    seen: VecDeque<u64>,
}

/// The result of recording a request id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Noted {
    /// Seen for the first time.
    New,
    /// A duplicate.
    Again,
    /// Below the window, so it is unknown whether the id is a duplicate.
    Late,
}

impl Default for RequestWindow {
    /// Creates an empty window. Ids start at 1, so 0 is marked as seen.
    fn default() -> Self {
        Self { from: 0, late: 0, seen: VecDeque::from([1]) }
    }
}

impl RequestWindow {
    pub(super) fn note(&mut self, RequestId(number): RequestId) -> Noted {
        if number < self.late {
            return Noted::Late;
        }
        if number < self.from {
            return Noted::Again;
        }
        self.reach(number);
        let at = number - self.from;
        let word = (at / WORD) as usize;
        let bit = 1 << (at % WORD);
        let noted = if self.seen[word] & bit == 0 { Noted::New } else { Noted::Again };
        self.seen[word] |= bit;
        while self.seen.front() == Some(&u64::MAX) {
            self.seen.pop_front();
            self.from = self.from.saturating_add(WORD);
        }
        noted
    }

    /// Slides the window to cover `number`.
    fn reach(&mut self, number: u64) {
        let lowest = (number / WORD).saturating_sub(WORDS_MAX as u64 - 1) * WORD;
        if lowest > self.from {
            let gone = usize::try_from((lowest - self.from) / WORD).unwrap_or(usize::MAX);
            self.seen.drain(..gone.min(self.seen.len()));
            (self.from, self.late) = (lowest, lowest);
        }
        let words = ((number - self.from) / WORD) as usize + 1;
        if self.seen.len() < words {
            self.seen.resize(words, 0);
        }
    }

    /// Returns `from`, `late` and the encoded bitmap.
    pub(super) fn parts(&self) -> (u64, u64, Vec<u8>) {
        (self.from, self.late, self.seen.iter().flat_map(|word| word.to_be_bytes()).collect())
    }

    /// Restores a window from [`parts`](Self::parts). Returns `None` for invalid input.
    pub(super) fn from_parts(from: u64, late: u64, seen: &[u8]) -> Option<Self> {
        let (words, rest) = seen.as_chunks::<8>();
        let seen: VecDeque<u64> = words.iter().map(|word| u64::from_be_bytes(*word)).collect();
        let whole = rest.is_empty() && seen.len() <= WORDS_MAX && from.is_multiple_of(WORD) && late <= from;
        let trimmed = seen.front() != Some(&u64::MAX) && seen.back() != Some(&0);
        (whole && trimmed).then_some(Self { from, late, seen })
    }
}

#[cfg(test)]
#[path = "window_test.rs"]
mod tests;
