//! The append oracle: what appenders were promised, and whether a value keeps the promises.
//!
//! Each appender writes unique tokens to a key of its own, one at a time, and notes what became of each. The value
//! must then hold every acknowledged token exactly once and in order, a token of unknown outcome at most once and
//! not before what was acknowledged when it was sent, and no token that was definitely refused.
//!
//! It does not check reads made under way, nor keys that several clients write: the checkers of histories do
//! (`flotilla_checker`), on the operations of [`crate::load::RandomClients`].

use std::collections::BTreeMap;

/// Ends every token in a value.
const TOKEN_TERMINATOR: u8 = b';';

/// What an appender knows of one append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOutcome {
    /// Acknowledged: it is there, once.
    Acked,
    /// No answer, or one that does not tell: it may be there, once.
    Unknown,
    /// Definitely refused: it is not there.
    Refused,
}

/// One append.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendAttempt {
    /// What was appended, without the mark that ends it.
    pub token: String,
    /// What became of it.
    pub outcome: AppendOutcome,
}

/// Everything one appender did to its key, in order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppendHistory {
    /// The appends, in the order of their sending.
    pub attempts: Vec<AppendAttempt>,
}

impl AppendHistory {
    /// Notes what became of an append.
    pub fn record(&mut self, token: String, outcome: AppendOutcome) {
        self.attempts.push(AppendAttempt { token, outcome });
    }

    /// How many appends ended in this way.
    pub fn count(&self, outcome: AppendOutcome) -> usize {
        self.attempts.iter().filter(|attempt| attempt.outcome == outcome).count()
    }

    /// Whether `value` keeps every promise made.
    pub fn verify(&self, value: &[u8]) -> Result<(), String> {
        let found = token_positions(value)?;
        self.check_no_unknown_tokens(&found)?;
        // The place in the value of the latest acknowledged token so far.
        let mut acked_up_to = None;
        for AppendAttempt { token, outcome } in &self.attempts {
            let position = found.get(&token[..]).copied();
            match (outcome, position) {
                (AppendOutcome::Acked, None) => {
                    return Err(format!("{token} was acknowledged and is not there"));
                }
                (AppendOutcome::Refused, Some(_)) => return Err(format!("{token} was refused and is there")),
                (_, Some(position)) if acked_up_to.is_some_and(|acked| position < acked) => {
                    return Err(format!("{token} stands before a token acknowledged earlier"));
                }
                (AppendOutcome::Acked, Some(_)) => acked_up_to = position,
                (AppendOutcome::Unknown, _) | (AppendOutcome::Refused, None) => {}
            }
        }
        Ok(())
    }

    fn check_no_unknown_tokens(&self, found: &BTreeMap<&str, usize>) -> Result<(), String> {
        let was_appended = |token: &&str| self.attempts.iter().any(|attempt| attempt.token == *token);
        match found.keys().find(|token| !was_appended(token)) {
            Some(token) => Err(format!("{token} was never appended to this key")),
            None => Ok(()),
        }
    }
}

/// A token as it is sent.
pub fn encode_token(token: &str) -> Vec<u8> {
    let mut bytes = token.as_bytes().to_vec();
    bytes.push(TOKEN_TERMINATOR);
    bytes
}

/// Where each token of a value stands; a token that is there twice, or torn, is an error.
fn token_positions(value: &[u8]) -> Result<BTreeMap<&str, usize>, String> {
    let text = std::str::from_utf8(value).map_err(|error| format!("the value is not text: {error}"))?;
    let mut found = BTreeMap::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (token, after) =
            rest.split_once(char::from(TOKEN_TERMINATOR)).ok_or(format!("a torn token: {rest:?}"))?;
        if found.insert(token, found.len()).is_some() {
            return Err(format!("{token} is there twice"));
        }
        rest = after;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use AppendOutcome::{Acked, Refused, Unknown};

    fn history(outcomes: &[AppendOutcome]) -> AppendHistory {
        let mut history = AppendHistory::default();
        for (index, outcome) in outcomes.iter().enumerate() {
            history.record(format!("t{index}"), *outcome);
        }
        history
    }

    fn violation(outcomes: &[AppendOutcome], value: &str) -> String {
        history(outcomes).verify(value.as_bytes()).expect_err("a broken history")
    }

    #[test]
    fn valid_histories_pass() {
        assert_eq!(history(&[]).verify(b""), Ok(()));
        assert_eq!(history(&[Acked, Refused, Acked]).verify(b"t0;t2;"), Ok(()));
        assert_eq!(history(&[Acked, Unknown, Acked]).verify(b"t0;t2;"), Ok(()), "it was lost");
        assert_eq!(history(&[Acked, Unknown, Acked]).verify(b"t0;t1;t2;"), Ok(()), "it was applied");
        assert_eq!(history(&[Acked, Unknown, Acked]).verify(b"t0;t2;t1;"), Ok(()), "it came late");
    }

    #[test]
    fn invalid_histories_are_rejected() {
        assert!(violation(&[Acked, Acked], "t0;").contains("t1 was acknowledged and is not there"));
        assert!(violation(&[Acked], "t0;t0;").contains("twice"));
        assert!(violation(&[Acked, Unknown, Acked], "t0;t1;t2;t1;").contains("twice"));
        assert!(violation(&[Acked, Acked], "t1;t0;").contains("stands before"));
        assert!(violation(&[Acked, Unknown], "t1;t0;").contains("stands before"));
        assert!(violation(&[Acked, Refused], "t0;t1;").contains("was refused and is there"));
        assert!(violation(&[Acked], "t0;x9;").contains("never appended"));
        assert!(violation(&[Acked], "t0").contains("torn"));
        assert!(history(&[]).verify(b"\xff;").expect_err("not text").contains("not text"));
    }

    #[test]
    fn outcomes_are_counted() {
        assert_eq!(history(&[Acked, Acked, Unknown]).count(Acked), 2);
        assert_eq!(encode_token("t0"), b"t0;");
    }
}
