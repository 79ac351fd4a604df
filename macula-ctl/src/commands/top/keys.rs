//! Keyboard input for `top`.

/// Action bound to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Suspend,
    NextView,
    PreviousView,
    /// Selects the view with this zero-based index.
    View(usize),
    Up,
    Down,
    PageUp,
    PageDown,
    First,
    Last,
}

/// Terminal escape sequences of special keys.
const SEQUENCES: [(&str, Key); 16] = [
    ("\u{1b}[A", Key::Up),
    ("\u{1b}OA", Key::Up),
    ("\u{1b}[B", Key::Down),
    ("\u{1b}OB", Key::Down),
    ("\u{1b}[C", Key::NextView),
    ("\u{1b}OC", Key::NextView),
    ("\u{1b}[D", Key::PreviousView),
    ("\u{1b}OD", Key::PreviousView),
    ("\u{1b}[Z", Key::PreviousView),
    ("\u{1b}[5~", Key::PageUp),
    ("\u{1b}[6~", Key::PageDown),
    ("\u{1b}[H", Key::First),
    ("\u{1b}OH", Key::First),
    ("\u{1b}[1~", Key::First),
    ("\u{1b}[F", Key::Last),
    ("\u{1b}[4~", Key::Last),
];

/// Decodes terminal input into actions, ignoring unknown keys.
pub(super) fn keys(typed: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    let mut rest = typed;
    while let Some((first, behind)) = rest.split_first() {
        let sequence = SEQUENCES.iter().find(|(sequence, _)| rest.starts_with(sequence.as_bytes()));
        if let Some((sequence, key)) = sequence {
            keys.push(*key);
            rest = &rest[sequence.len()..];
            continue;
        }
        rest = behind;
        keys.extend(match first {
            // Ctrl-C and Ctrl-D.
            b'q' | b'Q' | 3 | 4 => Some(Key::Quit),
            26 => Some(Key::Suspend),
            b'\t' => Some(Key::NextView),
            b'1'..=b'9' => Some(Key::View(usize::from(first - b'1'))),
            b'k' => Some(Key::Up),
            b'j' => Some(Key::Down),
            b' ' => Some(Key::PageDown),
            b'b' => Some(Key::PageUp),
            b'g' => Some(Key::First),
            b'G' => Some(Key::Last),
            _ => None,
        });
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_also_when_several_come_at_once() {
        assert_eq!(
            keys(b"\x1b[B\x1b[6~jx2\t"),
            [Key::Down, Key::PageDown, Key::Down, Key::View(1), Key::NextView]
        );
        assert_eq!(keys(&[3]), [Key::Quit]);
        assert!(keys(b"\x1b").is_empty());
    }
}
