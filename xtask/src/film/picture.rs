//! Renders terminals as an animated SVG without scripts. Viewers without animation support show the last
//! frame.

/// Number of columns in a half-width terminal.
const COLUMNS: usize = 62;

// Sizes in pixels.
const CHARACTER: usize = 8;
const LINE: usize = 19;
const PADDING: usize = 12;
const GAP: usize = 10;
const NARROW: usize = COLUMNS * CHARACTER + 2 * PADDING;
const WIDE: usize = 2 * NARROW + GAP;

// Durations in milliseconds.
const KEYSTROKE: usize = 45;
const BEFORE_OUTPUT: usize = 400;
const READING: usize = 2_200;
const LAST_FRAME: usize = 5_000;

const STYLE: &str = "text{font:13px ui-monospace,Menlo,Consolas,'DejaVu Sans Mono',monospace;white-space:pre;fill:#d5dbe3}\
                     .typed{fill:#7ee0a3;font-weight:bold}.log{fill:#8792a2}.terminal{fill:#161b22}";

/// A line in a terminal.
pub(super) struct Line {
    pub(super) text: String,
    /// Index of the command that this line shows or follows.
    pub(super) step: usize,
    pub(super) is_typed: bool,
}

/// Draws the terminals of long-running commands in pairs, above one wide terminal for all other commands.
pub(super) fn draw(running: &[Vec<Line>], shell: &[Line]) -> String {
    let clock = Clock::of(running.iter().flatten().chain(shell));
    let mut body = String::new();
    let mut top = 0;
    for pair in running.chunks(2) {
        let rows = pair.iter().map(Vec::len).max().unwrap_or(0);
        for (lines, left) in pair.iter().zip([0, NARROW + GAP]) {
            body += &terminal(lines, [left, top, NARROW, height(rows)], &clock);
        }
        top += height(rows) + GAP;
    }
    body += &terminal(shell, [0, top, WIDE, height(shell.len())], &clock);
    let bottom = top + height(shell.len());
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDE}\" height=\"{bottom}\" viewBox=\"0 0 {WIDE} {bottom}\" \
         xml:space=\"preserve\">\n<!-- Drawn by `cargo xtask film`. -->\n<title>The first minutes with Macula</title>\n\
         <style>{STYLE}</style>\n{body}</svg>\n"
    )
}

const fn height(rows: usize) -> usize {
    rows * LINE + 2 * PADDING
}

fn terminal(lines: &[Line], [left, top, width, height]: [usize; 4], clock: &Clock) -> String {
    let mut drawn = format!(
        "<g transform=\"translate({left} {top})\">\n<rect class=\"terminal\" width=\"{width}\" height=\"{height}\" rx=\"6\"/>\n"
    );
    for (row, line) in lines.iter().enumerate() {
        let log = log_message(&line.text);
        let text = cut(log.as_deref().unwrap_or(&line.text), (width - 2 * PADDING) / CHARACTER);
        let top = PADDING + row * LINE;
        let length = text.chars().count() * CHARACTER;
        let (started, entered) = clock.typing[line.step];
        let (class, shown) = match (line.is_typed, log.is_some()) {
            (true, _) => ("typed", started),
            (false, true) => ("log", entered + BEFORE_OUTPUT),
            (false, false) => ("output", entered + BEFORE_OUTPUT),
        };
        let appears = clock.animate("opacity", "discrete", &[(0, 0), (shown, 1)]);
        let baseline = top + 14;
        let text = escaped(&text);
        drawn += &format!(
            "<text class=\"{class}\" x=\"{PADDING}\" y=\"{baseline}\" textLength=\"{length}\">{text}{appears}</text>\n"
        );
        if line.is_typed {
            // Simulate typing with a rectangle that uncovers the line from left to right.
            let shrinks = [(0, length), (started, length), (entered, 0), (clock.total, 0)];
            let shrinks = clock.animate("width", "linear", &shrinks);
            let end = PADDING + length + 1;
            drawn += &format!(
                "<rect class=\"terminal\" transform=\"matrix(-1 0 0 1 {end} {top})\" width=\"0\" height=\"{LINE}\">{shrinks}</rect>\n"
            );
        }
    }
    drawn + "</g>\n"
}

/// The timeline of the animation, in milliseconds.
struct Clock {
    /// Start and end of the typing of each command.
    typing: Vec<(usize, usize)>,
    total: usize,
}

impl Clock {
    fn of<'l>(lines: impl Iterator<Item = &'l Line>) -> Self {
        let mut commands: Vec<&Line> = lines.filter(|line| line.is_typed).collect();
        commands.sort_by_key(|line| line.step);
        let mut typing = Vec::new();
        let mut now = BEFORE_OUTPUT;
        for command in commands {
            let entered = now + command.text.chars().count() * KEYSTROKE;
            typing.push((now, entered));
            now = entered + BEFORE_OUTPUT + READING;
        }
        Self { typing, total: now + LAST_FRAME }
    }

    /// Returns a looping `<animate>` element for `attribute`, with keyframes given as time and value.
    fn animate(&self, attribute: &str, mode: &str, keys: &[(usize, usize)]) -> String {
        let times: Vec<_> =
            keys.iter().map(|(at, _)| format!("{:.4}", *at as f64 / self.total as f64)).collect();
        let values: Vec<_> = keys.iter().map(|(_, value)| value.to_string()).collect();
        format!(
            "<animate attributeName=\"{attribute}\" calcMode=\"{mode}\" keyTimes=\"{}\" values=\"{}\" dur=\"{}ms\" repeatCount=\"indefinite\"/>",
            times.join(";"),
            values.join(";"),
            self.total
        )
    }
}

/// Reduces a log line to its level and message, since the timestamp and module would fill the terminal.
fn log_message(line: &str) -> Option<String> {
    let (head, message) = line.split_once(": ")?;
    let [time, level, _module] = head.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    time.ends_with('Z').then(|| format!("{level} {message}"))
}

fn cut(text: &str, columns: usize) -> String {
    match text.chars().nth(columns) {
        Some(_) => text.chars().take(columns - 1).chain(['…']).collect(),
        None => text.to_owned(),
    }
}

pub(super) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str, step: usize, is_typed: bool) -> Line {
        Line { text: text.into(), step, is_typed }
    }

    #[test]
    fn output_appears_after_its_command() {
        let subscriber =
            vec![line("$ subscribe", 0, true), line("ready", 0, false), line("a <message>", 1, false)];
        let film = draw(&[subscriber], &[line("$ publish", 1, true)]);
        let appears = |text: &str| {
            let times = film.split_once(text).unwrap().1.split_once("keyTimes=\"0.0000;").unwrap().1;
            times.split_once('"').unwrap().0.parse::<f64>().unwrap()
        };
        let times = ["$ subscribe", "ready", "$ publish", "a &lt;message&gt;"].map(appears);
        assert!(times.is_sorted_by(|one, next| one < next) && times[3] < 1.0, "{times:?}");
    }

    #[test]
    fn only_log_lines_are_shortened() {
        assert_eq!(
            log_message("2030-01-31T12:00:00Z  WARN macula::mesh: it is: open").unwrap(),
            "WARN it is: open"
        );
        assert_eq!(log_message("the mesh is: open"), None);
    }

    #[test]
    fn long_lines_are_truncated() {
        assert_eq!((cut("größer", 6), cut("größere", 6)), ("größer".into(), "größe…".into()));
    }
}
