//! Forwards a number from topic `X` to `filtered.X` only if it differs enough from the last one forwarded.
//!
//! The setting `band` is the smallest change to forward, and defaults to 1. The state holds the last forwarded
//! value of each topic, so a slow drift is forwarded once it adds up.

use macula_plugin_sdk::{Message, Output, Result, export, settings, state};

export!(on_start, on_message);

/// Rejects an invalid setting at deployment, instead of failing on every message.
fn on_start() -> Result {
    band().map(drop)
}

fn on_message(message: &Message) -> Result {
    let topic = message.topic();
    let value = message.text()?.trim().parse().ok().filter(|value: &f64| value.is_finite());
    let value = value.ok_or("expected a number")?;
    let band = band()?;
    if last_forwarded(topic).is_some_and(|last| (value - last).abs() < band) {
        return Ok(());
    }
    state::set(topic, value.to_le_bytes());
    let prefix = if topic.contains('/') { "filtered/" } else { "filtered." };
    Output::copy_of(message).emit(&[prefix, topic].concat());
    Ok(())
}

fn band() -> Result<f64> {
    let band = settings::parse("band")?.unwrap_or(1.0);
    if band >= 0.0 { Ok(band) } else { Err("the setting `band` must be a number of at least 0".into()) }
}

fn last_forwarded(topic: &str) -> Option<f64> {
    state::get(topic)?.try_into().ok().map(f64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use macula_plugin_sdk::testing::{TestMessage, TestNode};

    use super::*;

    fn is_forwarded(node: &mut TestNode, topic: &str, value: &str) -> bool {
        !node.message(on_message, TestMessage::new(topic, value)).unwrap().is_empty()
    }

    #[test]
    fn small_changes_are_dropped_until_they_add_up() {
        let mut node = TestNode::new().with_setting("band", "0.5");
        let forwarded =
            ["20", "20.25", "20.5", "20.25", "19"].map(|value| is_forwarded(&mut node, "t", value));
        assert_eq!(forwarded, [true, false, true, false, true]);
    }

    #[test]
    fn topics_are_independent() {
        let mut node = TestNode::new();
        let forwarded = ["a", "b", "a"].map(|topic| is_forwarded(&mut node, topic, "20"));
        assert_eq!(forwarded, [true, true, false]);
    }

    #[test]
    fn the_topic_keeps_its_spelling() {
        for (topic, filtered) in [("raw.t", "filtered.raw.t"), ("raw/v1.0", "filtered/raw/v1.0")] {
            let outputs = TestNode::new().message(on_message, TestMessage::new(topic, "20"));
            assert_eq!(outputs, Ok(vec![TestMessage::new(filtered, "20")]));
        }
    }

    #[test]
    fn only_finite_numbers_are_accepted() {
        for payload in ["", "warm", "NaN", "inf"] {
            let outputs = TestNode::new().message(on_message, TestMessage::new("t", payload));
            assert_eq!(outputs, Err("expected a number".into()), "{payload}");
        }
    }

    #[test]
    fn an_invalid_band_fails_the_start() {
        for band in ["wide", "-1", "NaN"] {
            let error = TestNode::new().with_setting("band", band).start(on_start).unwrap_err();
            assert!(error.contains("band"), "{error}");
        }
    }
}
