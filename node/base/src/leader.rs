//! Finds the leader of a Raft group by asking its replicas and following their hints.

use std::collections::VecDeque;

/// The most hints that one search follows. It bounds the search if replicas keep naming new addresses.
const HINTS_MAX: usize = 16;

/// An attempt that did not reach the leader.
#[derive(Debug)]
pub struct FailedAttempt<A, E> {
    /// Why the attempt failed.
    pub error: E,
    /// The replica that the response named as the leader, if any.
    pub hint: Option<A>,
}

impl<A, E> FailedAttempt<A, E> {
    /// Returns a failed attempt without a hint.
    pub fn new(error: E) -> Self {
        Self { error, hint: None }
    }
}

impl<E> FailedAttempt<String, E> {
    /// Returns a failed attempt whose hint is `address`. An empty address means that the leader is unknown.
    pub fn redirect(error: E, address: &str) -> Self {
        Self { error, hint: (!address.is_empty()).then(|| address.to_owned()) }
    }
}

/// Calls `attempt` with one candidate after another, and returns the first success with its candidate.
///
/// A replica named in a hint is tried next, even if it is not among `candidates`. No replica is tried twice.
/// The caller puts the most likely leader first, bounds the time of each attempt, and decides whether to
/// search again after a failure.
///
/// # Errors
/// Returns the error of every attempt, in order. The list is empty if there were no candidates.
pub async fn find_leader<A, T, E, Fut>(
    candidates: Vec<A>,
    mut attempt: impl FnMut(A) -> Fut,
) -> Result<(A, T), Vec<E>>
where
    A: Clone + PartialEq,
    Fut: Future<Output = Result<T, FailedAttempt<A, E>>>,
{
    let mut queue = VecDeque::from(candidates);
    let mut tried = Vec::new();
    let mut errors = Vec::new();
    let mut hints = 0;
    while let Some(candidate) = queue.pop_front() {
        if tried.contains(&candidate) {
            continue;
        }
        let failed = match attempt(candidate.clone()).await {
            Ok(response) => return Ok((candidate, response)),
            Err(failed) => failed,
        };
        tried.push(candidate);
        errors.push(failed.error);
        if let Some(hint) = failed.hint.filter(|_| hints < HINTS_MAX) {
            hints += 1;
            queue.push_front(hint);
        }
    }
    Err(errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches among 1, 2 and 3. The error of an attempt is its candidate.
    async fn search(leader: usize, hint: fn(usize) -> Option<usize>) -> Result<usize, Vec<usize>> {
        let attempt = |at| async move {
            if at == leader { Ok(()) } else { Err(FailedAttempt { error: at, hint: hint(at) }) }
        };
        find_leader(vec![1, 2, 3], attempt).await.map(|(at, ())| at)
    }

    #[tokio::test]
    async fn hint_is_tried_next_and_no_replica_twice() {
        assert_eq!(search(3, |_| None).await, Ok(3));
        assert_eq!(search(9, |_| Some(9)).await, Ok(9));
        assert_eq!(search(0, |at| Some(4 - at)).await, Err(vec![1, 3, 2]));
    }

    #[tokio::test]
    async fn number_of_followed_hints_is_bounded() {
        let errors = search(0, |at| Some(at + 10)).await.expect_err("there is no leader");
        assert_eq!(errors.len(), 3 + HINTS_MAX);
    }

    #[test]
    fn empty_address_gives_no_hint() {
        assert_eq!(FailedAttempt::redirect((), "").hint, None);
        assert_eq!(FailedAttempt::redirect((), "a:1").hint.as_deref(), Some("a:1"));
    }
}
