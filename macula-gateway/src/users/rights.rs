//! What a user may do: the policy's answers, remembered until another policy is in force.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula::authorization::{Principal, Right};
use macula::{Node, Realm, SESSIONS_PROCEDURE};
use macula_proto::{Events, report};
use parking_lot::Mutex;

use crate::error::Forbidden;
use crate::metrics::Metrics;

/// Answers are forgotten when there are more: a client may ask for any number of names.
const ANSWERS_MAX: usize = 4_096;

/// A user's refusals are logged once in this time.
const PERIOD: Duration = Duration::from_secs(60);

/// The rights of one user, shared by all of its clients.
pub(crate) struct Rights {
    node: Node,
    realm: Realm,
    who: Principal,
    user: Arc<str>,
    known: Mutex<Known>,
    refused: Mutex<Refused>,
    /// Who is told of refusals.
    told: Option<(Arc<Metrics>, Events)>,
}

/// What one policy answered.
#[derive(Default)]
struct Known {
    /// Counts the policies of the node.
    generation: u64,
    answers: HashMap<Box<str>, Answers>,
}

/// A bit for each [`Right`] to a name.
#[derive(Clone, Copy, Default)]
struct Answers {
    asked: u8,
    allowed: u8,
}

/// Refusals since the last one that was logged.
#[derive(Default)]
struct Refused {
    logged: Option<Instant>,
    further: u64,
}

impl Rights {
    /// Those of somebody who is not connected: nobody is told of refusals.
    pub(crate) fn new(node: &Node, user: &str) -> Self {
        let (node, realm, who) = (node.clone(), node.realm(), Principal::User(user.into()));
        let (known, refused) = Default::default();
        Self { node, realm, who, user: user.into(), known, refused, told: None }
    }

    /// Counts refusals here, and reports some of them.
    pub(super) fn telling(self, metrics: Arc<Metrics>, events: Events) -> Self {
        Self { told: Some((metrics, events)), ..self }
    }

    /// The user's name in the policy, without `user:`.
    pub(crate) fn user(&self) -> &Arc<str> {
        &self.user
    }

    /// Whether the user has a right to a name, or to all names that a pattern matches.
    pub(crate) fn check(&self, right: Right, name: &str) -> Result<(), Forbidden> {
        if self.allows(right, name) {
            return Ok(());
        }
        self.note(right, name);
        Err(Forbidden { user: self.user.clone(), right, name: name.into(), revocation: None })
    }

    /// Answers like [`check`](Self::check), without counting or logging a refusal.
    pub(crate) fn allows(&self, right: Right, name: &str) -> bool {
        let generation = self.node.policy_generation();
        let is_internal = matches!(right, Right::Call | Right::Register) && name == SESSIONS_PROCEDURE;
        // Generation 0 means that there has never been a policy.
        !is_internal && (generation == 0 || self.ask(generation, right, name))
    }

    fn ask(&self, generation: u64, right: Right, name: &str) -> bool {
        let mut known = self.known.lock();
        if known.generation != generation {
            *known = Known { generation, answers: HashMap::new() };
        }
        let bit = 1 << right as u8;
        let mut answers = known.answers.get(name).copied().unwrap_or_default();
        if answers.asked & bit == 0 {
            answers.asked |= bit;
            if self.node.allows(&self.who, &self.realm, right, name) {
                answers.allowed |= bit;
            }
            if known.answers.len() >= ANSWERS_MAX {
                known.answers.clear();
            }
            known.answers.insert(name.into(), answers);
        }
        answers.allowed & bit != 0
    }

    /// Counts a refusal, and logs it unless another one was logged lately.
    fn note(&self, right: Right, name: &str) {
        let Some((metrics, events)) = &self.told else { return };
        metrics.note_forbidden();
        let mut refused = self.refused.lock();
        if refused.logged.is_some_and(|logged| logged.elapsed() < PERIOD) {
            refused.further += 1;
            return;
        }
        let further = std::mem::take(&mut refused.further);
        refused.logged = Some(Instant::now());
        drop(refused);
        let user = self.user.escape_debug();
        let name = name.escape_debug();
        report!(
            events,
            Warn,
            "client_forbidden",
            "the policy forbids something to a client",
            user = user,
            right = right.key(),
            name = name,
            others_since_last = further
        );
    }
}

#[cfg(test)]
mod tests {
    use macula::authorization::Policy;

    use super::*;

    #[tokio::test]
    async fn answers_count_until_the_policy_changes() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let rights = Rights::new(&node, "anna");
        let may = |right, name| rights.check(right, name).is_ok();
        assert!(may(Right::Publish, "home.door"), "there is no policy");
        assert!(!may(Right::Call, SESSIONS_PROCEDURE), "sessions of others are no business of clients");
        let policy = |text| Some(Policy::parse("test", text).unwrap());
        node.set_policy(policy("[user.anna]\npublish = [\"home.#\"]\nsubscribe = [\"home.*\"]\n"));
        for _ in 0..2 {
            assert!(may(Right::Publish, "home.door") && may(Right::Subscribe, "home.*"));
            assert!(!may(Right::Subscribe, "home.#") && !may(Right::Call, "home.door"));
        }
        node.set_policy(policy("[user.anna]\ncall = [\"home.#\"]\n"));
        assert!(!may(Right::Publish, "home.door") && may(Right::Call, "home.door"));
        let forbidden = rights.check(Right::Publish, "home.door").unwrap_err().to_string();
        assert_eq!(forbidden, "the policy does not allow the user `anna` to publish `home.door`");
        node.shutdown().await;
    }
}
