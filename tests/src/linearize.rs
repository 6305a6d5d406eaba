//! Linearizability checker for one register with compare-and-swap.
//!
//! It uses the algorithm of Wing and Gong with Lowe's memoization: apply any operation that was called before
//! the earliest remaining return, continue, and backtrack on failure. Each combination of applied operations
//! and register value is explored once.
//!
//! An operation with an unknown outcome may take effect at any time after its call, or never. Written values
//! are unique, so if any client observed the value, the write took effect before that. The checker first
//! tries the history without the unobserved writes. If that fails, it adds them, with a return after all
//! other operations.

use std::collections::{HashMap, HashSet};

/// Logical time, from a counter that all clients share.
pub type Timestamp = u64;

/// A register value. Every write in a history uses a different one.
pub type Value = u64;

/// An operation and its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Read(Option<Value>),
    Write(Value),
    Swap {
        expected: Option<Value>,
        new: Value,
        /// `None` if the outcome is unknown.
        succeeded: Option<bool>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub action: Action,
    pub called: Timestamp,
    /// `None` if the outcome is unknown.
    pub returned: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// No valid order exists. The longest valid prefix ends before this operation.
    Violated(Operation),
    /// The search reached its step limit.
    Undecided,
}

/// Limits a search to a few seconds.
const STEPS_MAX: usize = 5_000_000;

/// Checks a history that starts with an empty register.
pub fn check(history: &[Operation]) -> Verdict {
    let (settled, open) = resolve_unknown(history);
    let without = Search::new(&settled).run();
    if without == Verdict::Linearizable || open.is_empty() {
        return without;
    }
    Search::new(&[settled, open].concat()).run()
}

/// Splits the history into operations that certainly took effect, each with a return time, and unobserved
/// writes.
fn resolve_unknown(history: &[Operation]) -> (Vec<Operation>, Vec<Operation>) {
    let mut seen_by: HashMap<Value, Timestamp> = HashMap::new();
    for operation in history {
        let (Some(value), Some(returned)) = (observed_value(operation.action), operation.returned)
        else {
            continue;
        };
        let first = seen_by.entry(value).or_insert(returned);
        *first = returned.min(*first);
    }
    let (mut settled, mut open) = (Vec::new(), Vec::new());
    for operation in history {
        let happened = written_value(operation.action).and_then(|value| seen_by.get(&value));
        match (operation.returned, happened) {
            (Some(_), _) => settled.push(*operation),
            // If the value was observed before the call, the search reports the violation.
            (None, Some(moment)) => {
                let (action, returned) = (
                    as_succeeded(operation.action),
                    Some(operation.called.max(*moment)),
                );
                settled.push(Operation {
                    action,
                    returned,
                    ..*operation
                });
            }
            (None, None) => open.push(*operation),
        }
    }
    (settled, open)
}

fn observed_value(action: Action) -> Option<Value> {
    match action {
        Action::Read(found) => found,
        Action::Swap {
            expected,
            succeeded: Some(true),
            ..
        } => expected,
        Action::Swap { .. } | Action::Write(_) => None,
    }
}

fn written_value(action: Action) -> Option<Value> {
    match action {
        Action::Read(_) => None,
        Action::Write(value) | Action::Swap { new: value, .. } => Some(value),
    }
}

fn as_succeeded(action: Action) -> Action {
    match action {
        Action::Swap { expected, new, .. } => Action::Swap {
            expected,
            new,
            succeeded: Some(true),
        },
        Action::Read(_) | Action::Write(_) => action,
    }
}

fn apply(state: Option<Value>, action: Action) -> Option<Option<Value>> {
    match action {
        Action::Read(found) => (found == state).then_some(state),
        Action::Write(value) => Some(Some(value)),
        Action::Swap {
            expected,
            new,
            succeeded,
        } => {
            let holds = expected == state;
            let possible = succeeded.is_none_or(|succeeded| succeeded == holds);
            possible.then_some(if holds { Some(new) } else { state })
        }
    }
}

/// A call or a return in the doubly linked list of operations that are not applied yet.
#[derive(Clone, Copy, Debug)]
struct Entry {
    operation: usize,
    /// For a call, the index of its return.
    returns_at: Option<usize>,
    before: usize,
    after: usize,
}

#[derive(Debug)]
struct Search<'a> {
    history: &'a [Operation],
    entries: Vec<Entry>,
    done: Vec<u64>,
    state: Option<Value>,
    /// The applied calls, each with the previous register value.
    path: Vec<(usize, Option<Value>)>,
    seen: HashSet<(Vec<u64>, Option<Value>)>,
    deepest: (usize, usize),
}

const SENTINEL: usize = 0;

impl<'a> Search<'a> {
    fn new(history: &'a [Operation]) -> Self {
        let mut moments: Vec<(Timestamp, usize, bool)> = Vec::new();
        for (n, operation) in history.iter().enumerate() {
            moments.push((operation.called, n, false));
            moments.push((operation.returned.unwrap_or(Timestamp::MAX), n, true));
        }
        // At equal times the call sorts first, so the two operations overlap.
        moments.sort_unstable_by_key(|(moment, n, is_return)| (*moment, *is_return, *n));
        let last = moments.len();
        let mut entries = vec![Entry {
            operation: usize::MAX,
            returns_at: None,
            before: last,
            after: 1,
        }];
        let mut calls = vec![0; history.len()];
        for (index, (_, n, is_return)) in (1..).zip(&moments) {
            entries.push(Entry {
                operation: *n,
                returns_at: None,
                before: index - 1,
                after: (index + 1) % (last + 1),
            });
            if *is_return {
                entries[calls[*n]].returns_at = Some(index);
            } else {
                calls[*n] = index;
            }
        }
        entries[SENTINEL].after = usize::from(last > 0);
        Self {
            history,
            entries,
            done: vec![0; history.len().div_ceil(64)],
            state: None,
            path: Vec::new(),
            seen: HashSet::new(),
            deepest: (0, 0),
        }
    }

    fn run(&mut self) -> Verdict {
        let mut at = self.entries[SENTINEL].after;
        for _ in 0..STEPS_MAX {
            if self.entries[SENTINEL].after == SENTINEL {
                return Verdict::Linearizable;
            }
            let entry = self.entries[at];
            if entry.returns_at.is_some() {
                at = if self.try_apply(at) {
                    self.entries[SENTINEL].after
                } else {
                    entry.after
                };
                continue;
            }
            // This is the return of an unapplied operation. No later call can precede it, so backtrack.
            if self.path.len() >= self.deepest.0 {
                self.deepest = (self.path.len(), entry.operation);
            }
            match self.backtrack() {
                Some(call) => at = self.entries[call].after,
                None => return Verdict::Violated(self.history[self.deepest.1]),
            }
        }
        Verdict::Undecided
    }

    /// Applies the operation if the model allows it and the resulting state is new.
    fn try_apply(&mut self, call: usize) -> bool {
        let operation = self.entries[call].operation;
        let Some(state) = apply(self.state, self.history[operation].action) else {
            return false;
        };
        self.done[operation / 64] |= 1 << (operation % 64);
        if !self.seen.insert((self.done.clone(), state)) {
            self.done[operation / 64] &= !(1 << (operation % 64));
            return false;
        }
        self.path.push((call, self.state));
        self.state = state;
        self.unlink(call);
        if let Some(returns_at) = self.entries[call].returns_at {
            self.unlink(returns_at);
        }
        true
    }

    fn backtrack(&mut self) -> Option<usize> {
        let (call, state) = self.path.pop()?;
        let operation = self.entries[call].operation;
        self.done[operation / 64] &= !(1 << (operation % 64));
        self.state = state;
        if let Some(returns_at) = self.entries[call].returns_at {
            self.link(returns_at);
        }
        self.link(call);
        Some(call)
    }

    fn unlink(&mut self, index: usize) {
        let Entry { before, after, .. } = self.entries[index];
        self.entries[before].after = after;
        self.entries[after].before = before;
    }

    fn link(&mut self, index: usize) {
        let Entry { before, after, .. } = self.entries[index];
        self.entries[before].after = index;
        self.entries[after].before = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(called: Timestamp, returned: Timestamp, action: Action) -> Operation {
        Operation {
            action,
            called,
            returned: Some(returned),
        }
    }

    fn unknown(called: Timestamp, action: Action) -> Operation {
        Operation {
            action,
            called,
            returned: None,
        }
    }

    fn swap(expected: Option<Value>, new: Value, succeeded: impl Into<Option<bool>>) -> Action {
        Action::Swap {
            expected,
            new,
            succeeded: succeeded.into(),
        }
    }

    use Action::{Read, Write};

    fn assert_violated(history: &[Operation]) {
        assert!(
            matches!(check(history), Verdict::Violated(_)),
            "{history:?}"
        );
    }

    fn assert_linearizable(history: &[Operation]) {
        assert_eq!(check(history), Verdict::Linearizable, "{history:?}");
    }

    #[test]
    fn empty_history_is_linearizable() {
        assert_linearizable(&[]);
    }

    #[test]
    fn sequential_history_is_linearizable() {
        assert_linearizable(&[
            op(1, 2, Read(None)),
            op(3, 4, Write(1)),
            op(5, 6, Read(Some(1))),
            op(7, 8, swap(Some(1), 2, true)),
        ]);
    }

    #[test]
    fn stale_read_is_found() {
        assert_violated(&[
            op(1, 2, Write(1)),
            op(3, 4, Write(2)),
            op(5, 6, Read(Some(1))),
        ]);
    }

    #[test]
    fn register_is_empty_before_the_first_write() {
        assert_violated(&[op(1, 2, Read(Some(1))), op(3, 4, Write(1))]);
        assert_violated(&[op(1, 2, Write(1)), op(3, 4, Read(None))]);
    }

    #[test]
    fn concurrent_read_may_see_either_value() {
        for found in [None, Some(1)] {
            assert_linearizable(&[op(1, 10, Write(1)), op(2, 3, Read(found))]);
        }
    }

    #[test]
    fn reads_during_a_write_must_be_monotonic() {
        assert_linearizable(&[
            op(1, 10, Write(1)),
            op(2, 3, Read(None)),
            op(4, 5, Read(Some(1))),
        ]);
        assert_violated(&[
            op(1, 10, Write(1)),
            op(2, 3, Read(Some(1))),
            op(4, 5, Read(None)),
        ]);
    }

    #[test]
    fn read_of_an_unwritten_value_is_detected() {
        assert_violated(&[op(1, 2, Write(1)), op(3, 4, Read(Some(9)))]);
    }

    #[test]
    fn two_swaps_of_one_value_cannot_both_succeed() {
        assert_violated(&[
            op(1, 2, Write(1)),
            op(3, 9, swap(Some(1), 2, true)),
            op(4, 8, swap(Some(1), 3, true)),
        ]);
        assert_linearizable(&[
            op(1, 2, Write(1)),
            op(3, 9, swap(Some(1), 2, true)),
            op(4, 8, swap(Some(1), 3, false)),
        ]);
    }

    #[test]
    fn refused_swap_needs_another_value() {
        assert_violated(&[op(1, 2, Write(1)), op(3, 4, swap(Some(1), 2, false))]);
    }

    #[test]
    fn unknown_write_may_have_happened_or_not() {
        assert_linearizable(&[
            op(1, 2, Write(1)),
            unknown(3, Write(2)),
            op(5, 6, Read(Some(1))),
        ]);
        assert_linearizable(&[
            op(1, 2, Write(1)),
            unknown(3, Write(2)),
            op(5, 6, Read(Some(2))),
        ]);
        assert_linearizable(&[
            op(1, 2, Write(1)),
            unknown(3, Write(2)),
            op(5, 6, Read(Some(1))),
            op(7, 8, Read(Some(2))),
        ]);
    }

    #[test]
    fn unknown_write_happens_once_and_not_before_its_call() {
        let twice = [
            op(1, 2, Write(1)),
            unknown(3, Write(2)),
            op(5, 6, Read(Some(2))),
            op(7, 8, Write(3)),
        ];
        assert_linearizable(&twice);
        let back = op(9, 10, Read(Some(2)));
        assert_violated(&[&twice[..], &[back]].concat());
        assert_violated(&[
            op(1, 2, Write(1)),
            op(3, 4, Read(Some(2))),
            unknown(5, Write(2)),
        ]);
    }

    #[test]
    fn unknown_swap_may_succeed_or_fail() {
        for found in [1, 2] {
            assert_linearizable(&[
                op(1, 2, Write(1)),
                unknown(3, swap(Some(1), 2, None)),
                op(5, 6, Read(Some(found))),
            ]);
        }
        assert_violated(&[
            op(1, 2, Write(1)),
            unknown(3, swap(Some(7), 2, None)),
            op(5, 6, Read(Some(2))),
        ]);
    }

    /// Returns a history that is linearizable by construction.
    fn random_history(seed: u64, length: u64) -> Vec<Operation> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut state = None;
        (0..length)
            .map(|n| {
                let point = 100 * n + 50;
                let action = match rng.u8(0..4) {
                    0 | 1 => Read(state),
                    2 => {
                        state = Some(n);
                        Write(n)
                    }
                    _ => {
                        let expected = if rng.bool() { state } else { Some(u64::MAX) };
                        let succeeded = expected == state;
                        state = if succeeded { Some(n) } else { state };
                        swap(expected, n, succeeded)
                    }
                };
                let (called, returned) = (
                    point.saturating_sub(rng.u64(1..400)),
                    point + rng.u64(1..400),
                );
                let is_known = rng.u8(0..20) > 0 || matches!(action, Read(_));
                Operation {
                    action,
                    called,
                    returned: is_known.then_some(returned),
                }
            })
            .collect()
    }

    #[test]
    fn injected_stale_reads_are_found_in_random_histories() {
        let mut found = 0;
        for seed in 0..40 {
            let mut history = random_history(seed, 300);
            assert_linearizable(&history);
            // Make a late read return a value that was overwritten long before. The write must have a known
            // outcome; otherwise it could legally take effect that late.
            let settled = history.iter().take(100).filter(|op| op.returned.is_some());
            let overwritten = settled
                .filter_map(|op| {
                    if let Write(value) = op.action {
                        Some(value)
                    } else {
                        None
                    }
                })
                .next();
            let Some(late) = history
                .iter_mut()
                .skip(200)
                .find(|op| matches!(op.action, Read(_)))
            else {
                continue;
            };
            late.action = Read(overwritten);
            assert_violated(&history);
            found += 1;
        }
        assert!(found > 30, "only {found} faults were planted");
    }
}
