//! The append oracle, which checks a key's final value against the history of appends to it.
//!
//! Each appender writes unique tokens to its own key, one at a time, and records each outcome. The final
//! value must contain:
//!
//! * every acknowledged token exactly once, in order;
//! * a token of unknown outcome at most once, and after all tokens acknowledged before it was sent;
//! * no token that was definitely refused.
//!
//! The oracle does not check concurrent reads or keys with several writers. The history checkers in
//! `flotilla_checker` do that, on the operations of [`crate::load::RandomClients`].

use std::collections::BTreeMap;

/// Ends every token in a value.
const TOKEN_TERMINATOR: u8 = b';';

/// The outcome of one append, as the client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendOutcome {
    /// Acknowledged. The token must appear exactly once.
    Acked,
    /// Indeterminate, for example after a timeout. The token may appear at most once.
    Unknown,
    /// Definitely not applied. The token must not appear.
    Refused,
}

/// One append and its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendAttempt {
    /// The appended token, without its terminator.
    pub token: String,
    /// The outcome that the client saw.
    pub outcome: AppendOutcome,
}

/// All appends of one appender to its key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppendHistory {
    /// The appends, in the order in which they were sent.
    pub attempts: Vec<AppendAttempt>,
}

impl AppendHistory {
    /// Adds an append to the history.
    pub fn record(&mut self, token: String, outcome: AppendOutcome) {
        self.attempts.push(AppendAttempt { token, outcome });
    }

    /// Returns the number of appends with this outcome.
    pub fn count(&self, outcome: AppendOutcome) -> usize {
        self.attempts.iter().filter(|attempt| attempt.outcome == outcome).count()
    }

    /// Checks that `value` is consistent with this history.
    ///
    /// # Errors
    /// Describes the first token that is lost, duplicated, out of order, truncated or unexpected.
    pub fn verify(&self, value: &[u8]) -> Result<(), String> {
        let found = token_positions(value)?;
        self.check_no_foreign_tokens(&found)?;
        // The position in the value of the latest acknowledged token so far.
        let mut acked_up_to = None;
        for AppendAttempt { token, outcome } in &self.attempts {
            let position = found.get(&token[..]).copied();
            match (outcome, position) {
                (AppendOutcome::Acked, None) => {
                    return Err(format!("{token} was acknowledged but is missing"));
                }
                (AppendOutcome::Refused, Some(_)) => {
                    return Err(format!("{token} was refused but is present"));
                }
                (_, Some(position)) if acked_up_to.is_some_and(|acked| position < acked) => {
                    return Err(format!("{token} appears before a token acknowledged earlier"));
                }
                (AppendOutcome::Acked, Some(_)) => acked_up_to = position,
                (AppendOutcome::Unknown, _) | (AppendOutcome::Refused, None) => {}
            }
        }
        Ok(())
    }

    fn check_no_foreign_tokens(&self, found: &BTreeMap<&str, usize>) -> Result<(), String> {
        let was_appended = |token: &&str| self.attempts.iter().any(|attempt| attempt.token == *token);
        match found.keys().find(|token| !was_appended(token)) {
            Some(token) => Err(format!("{token} was never appended to this key")),
            None => Ok(()),
        }
    }
}

/// Returns the bytes to append for `token`: the token and its terminator.
pub fn encode_token(token: &str) -> Vec<u8> {
    let mut bytes = token.as_bytes().to_vec();
    bytes.push(TOKEN_TERMINATOR);
    bytes
}

/// Maps each token in `value` to its position. A duplicate or truncated token is an error.
fn token_positions(value: &[u8]) -> Result<BTreeMap<&str, usize>, String> {
    let text = std::str::from_utf8(value).map_err(|error| format!("the value is not text: {error}"))?;
    let mut found = BTreeMap::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (token, after) =
            rest.split_once(char::from(TOKEN_TERMINATOR)).ok_or(format!("truncated token: {rest:?}"))?;
        if found.insert(token, found.len()).is_some() {
            return Err(format!("{token} appears twice"));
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
        history(outcomes).verify(value.as_bytes()).expect_err("the value is invalid")
    }

    #[test]
    fn valid_histories_pass() {
        assert_eq!(history(&[]).verify(b""), Ok(()));
        assert_eq!(history(&[Acked, Refused, Acked]).verify(b"t0;t2;"), Ok(()));
        assert_eq!(history(&[Acked, Unknown, Acked]).verify(b"t0;t2;"), Ok(()), "t1 was lost");
        assert_eq!(history(&[Acked, Unknown, Acked]).verify(b"t0;t1;t2;"), Ok(()), "t1 was applied");
        assert_eq!(history(&[Acked, Unknown, Acked]).verify(b"t0;t2;t1;"), Ok(()), "t1 was applied late");
    }

    #[test]
    fn invalid_histories_are_rejected() {
        assert!(violation(&[Acked, Acked], "t0;").contains("t1 was acknowledged but is missing"));
        assert!(violation(&[Acked], "t0;t0;").contains("twice"));
        assert!(violation(&[Acked, Unknown, Acked], "t0;t1;t2;t1;").contains("twice"));
        assert!(violation(&[Acked, Acked], "t1;t0;").contains("appears before"));
        assert!(violation(&[Acked, Unknown], "t1;t0;").contains("appears before"));
        assert!(violation(&[Acked, Refused], "t0;t1;").contains("was refused but is present"));
        assert!(violation(&[Acked], "t0;x9;").contains("never appended"));
        assert!(violation(&[Acked], "t0").contains("truncated"));
        assert!(history(&[]).verify(b"\xff;").expect_err("not text").contains("not text"));
    }

    #[test]
    fn outcomes_are_counted() {
        assert_eq!(history(&[Acked, Acked, Unknown]).count(Acked), 2);
        assert_eq!(encode_token("t0"), b"t0;");
    }
}
