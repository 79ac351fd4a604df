//! Learns which features of a PUBLISH the broker lacks. An MQTT 3.1.1 broker cannot announce that.
//!
//! A feature is in doubt once a message that kept failing is accepted without it. If that happens again before any
//! message is accepted with it, all messages go without it for a while.

use std::time::Duration;

use macula_mqtt::QoS;
use tokio::time::Instant;

/// Time after which the next connection tries a feature again.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// The features, in the order in which they are given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feature {
    ExactlyOnce,
    Retain,
    AtLeastOnce,
}

const ALL: [Feature; 3] = [Feature::ExactlyOnce, Feature::Retain, Feature::AtLeastOnce];

/// The flags with which a message is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Form {
    pub(super) qos: QoS,
    pub(super) retain: bool,
}

impl Form {
    pub(super) fn without(self, feature: Feature) -> Self {
        match feature {
            Feature::ExactlyOnce => Self { qos: self.qos.min(QoS::AtLeastOnce), ..self },
            Feature::Retain => Self { retain: false, ..self },
            Feature::AtLeastOnce => Self { qos: QoS::AtMostOnce, ..self },
        }
    }

    fn uses(self, feature: Feature) -> bool {
        self.without(feature) != self
    }
}

#[derive(Default)]
pub(super) struct Features([Support; ALL.len()]);

#[derive(Default)]
struct Support {
    /// Whether the broker has accepted a message with the feature.
    is_proven: bool,
    /// Number of messages since then that were accepted only without it.
    doubts: u8,
    disabled_at: Option<Instant>,
}

impl Features {
    /// Starts a connection.
    pub(super) fn begin(&mut self, now: Instant) {
        for support in &mut self.0 {
            support.disabled_at.take_if(|at| *at + RETRY_AFTER <= now);
        }
    }

    /// Removes the features that the broker lacks.
    pub(super) fn apply(&self, form: Form) -> Form {
        self.disabled().fold(form, Form::without)
    }

    pub(super) fn disabled(&self) -> impl Iterator<Item = Feature> {
        ALL.into_iter().filter(|feature| self.0[*feature as usize].disabled_at.is_some())
    }

    /// Returns the features that `form` uses.
    pub(super) fn used(&self, form: Form) -> impl Iterator<Item = Feature> + use<> {
        let form = self.apply(form);
        ALL.into_iter().filter(move |feature| form.uses(*feature))
    }

    pub(super) const fn is_proven(&self, feature: Feature) -> bool {
        self.0[feature as usize].is_proven
    }

    pub(super) const fn is_doubted(&self, feature: Feature) -> bool {
        self.0[feature as usize].doubts > 0
    }

    /// Records that the broker has accepted a message, which had failed until it was sent without `omitted`.
    pub(super) fn accepted(&mut self, form: Form, omitted: Option<Feature>, now: Instant) {
        for feature in ALL.into_iter().filter(|feature| form.uses(*feature)) {
            self.0[feature as usize] = Support { is_proven: true, ..Support::default() };
        }
        let Some(feature) = omitted else { return };
        let support = &mut self.0[feature as usize];
        support.doubts = support.doubts.saturating_add(1);
        if support.doubts >= 2 + u8::from(support.is_proven) {
            self.disable(feature, now);
        }
    }

    pub(super) const fn disable(&mut self, feature: Feature, now: Instant) {
        self.0[feature as usize] = Support { is_proven: false, doubts: 1, disabled_at: Some(now) };
    }
}

impl Feature {
    /// Returns the feature that a Reason Code rejects in a message of this form.
    pub(super) const fn rejected_by(code: u8, form: Form) -> Option<Self> {
        match (code, form.qos) {
            (0x9A, _) if form.retain => Some(Self::Retain),
            (0x9B, QoS::ExactlyOnce) => Some(Self::ExactlyOnce),
            (0x9B, QoS::AtLeastOnce) => Some(Self::AtLeastOnce),
            _ => None,
        }
    }

    pub(super) const fn warning(self) -> &'static str {
        match self {
            Self::ExactlyOnce => "the broker does not accept QoS 2, so messages are sent with QoS 1",
            Self::Retain => "the broker does not accept the retain flag, so messages are sent without it",
            Self::AtLeastOnce => "the broker does not accept QoS 1, so messages are sent with QoS 0",
        }
    }
}
