//! Checks histories of registers for linearizability with Porcupine, the checker that etcd's own tests use.

use std::{
    collections::{BTreeMap, HashSet},
    fs,
    path::Path,
};

use anyhow::{Context, Result};
use serde_json::json;

use crate::{process::stdout_of, release::porcupine};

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

/// The operations of all clients, by register. Each register is empty at first.
pub type Histories = BTreeMap<u64, Vec<Operation>>;

/// Tries the checker, and looks for an etcd that is linearizable itself. Returns `false` if the test is skipped.
pub fn can_check() -> Result<bool> {
    let etcd = crate::release::Release::linearizable();
    let file = tempfile::NamedTempFile::new()?;
    let checked = etcd.and_then(|_| violations(&Histories::new(), file.path()));
    Ok(crate::prerequisite::require("Go and a recent etcd", checked)?.is_some())
}

/// Saves the histories in `file` and checks them. Returns a line for each register that is not linearizable
/// (`Illegal`) or that the checker could not decide (`Unknown`). Blocks the thread.
pub fn violations(histories: &Histories, file: &Path) -> Result<Vec<String>> {
    let encoded = histories
        .iter()
        .map(|(n, history)| (n.to_string(), encode(history)));
    fs::write(file, encoded.collect::<serde_json::Value>().to_string())?;
    let report = stdout_of(porcupine().arg(file)).context(
        "cannot run the linearizability checker. Install Go, and run `cargo xtask setup`",
    )?;
    Ok(report.lines().map(str::to_owned).collect())
}

/// Translates a history for `tests/porcupine`.
///
/// A write with an unknown outcome may take effect at any time after its call, or never, so each one doubles
/// the search. Values are unique: if a client observed the value, the write took effect. Otherwise it is
/// omitted, together with the failed swaps that it could have caused.
fn encode(history: &[Operation]) -> Vec<serde_json::Value> {
    let mut observed: HashSet<_> = history
        .iter()
        .filter_map(|op| observed_value(op.action))
        .collect();
    // A swap that took effect has observed the value that it expected.
    while history.iter().any(|op| match op.action {
        Action::Swap {
            expected: Some(old),
            new,
            ..
        } => observed.contains(&new) && observed.insert(old),
        _ => false,
    }) {}
    let (mut kept, omitted): (Vec<&Operation>, Vec<_>) = history.iter().partition(|op| {
        op.returned.is_some()
            || written_value(op.action).is_some_and(|value| observed.contains(&value))
    });
    kept.sort_by_key(|op| op.called);
    let first_omitted = omitted
        .iter()
        .map(|op| op.called)
        .min()
        .unwrap_or(Timestamp::MAX);
    let state = |value: Option<Value>| value.map_or(-1, Value::cast_signed);
    let encoded = kept.into_iter().filter_map(|op| {
        let mut fields = match op.action {
            Action::Read(found) => json!({ "Is": state(found) }),
            Action::Write(new) => json!({ "Set": new }),
            Action::Swap {
                succeeded: Some(false),
                ..
            } if op.returned >= Some(first_omitted) => return None,
            Action::Swap {
                expected,
                succeeded: Some(false),
                ..
            } => json!({ "IsNot": state(expected) }),
            Action::Swap { expected, new, .. } => json!({ "Is": state(expected), "Set": new }),
        };
        fields["Call"] = op.called.into();
        fields["Return"] = op.returned.unwrap_or(u32::MAX.into()).into();
        fields["Text"] = format!("{:?}", op.action).into();
        Some(fields)
    });
    encoded.collect()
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

    #[test]
    fn only_histories_without_a_valid_order_are_reported() -> Result<()> {
        let read = |at, value| op(at, at + 1, Read(Some(value)));
        // Each history follows a write of 1.
        let cases = [
            (true, vec![op(3, 9, Write(2)), read(4, 1), read(6, 2)]),
            (false, vec![op(3, 9, Write(2)), read(4, 2), read(6, 1)]),
            (false, vec![op(3, 4, Write(2)), read(5, 1)]),
            (false, vec![op(3, 4, Read(None))]),
            (false, vec![read(3, 9)]),
            (
                true,
                vec![
                    op(3, 9, swap(Some(1), 2, true)),
                    op(4, 8, swap(Some(1), 3, false)),
                ],
            ),
            (
                false,
                vec![
                    op(3, 9, swap(Some(1), 2, true)),
                    op(4, 8, swap(Some(1), 3, true)),
                ],
            ),
            (
                false,
                vec![op(3, 4, swap(Some(1), 2, false)), unknown(5, Write(3))],
            ),
            (
                true,
                vec![unknown(3, Write(3)), op(4, 5, swap(Some(1), 2, false))],
            ),
            (true, vec![unknown(3, Write(2)), read(5, 1)]),
            (true, vec![unknown(3, Write(2)), read(5, 1), read(7, 2)]),
            (false, vec![unknown(3, Write(2)), read(5, 2), read(7, 1)]),
            (false, vec![read(3, 2), unknown(5, Write(2))]),
            (false, vec![unknown(3, swap(Some(7), 2, None)), read(5, 2)]),
            (
                true,
                vec![
                    unknown(3, Write(2)),
                    unknown(4, swap(Some(2), 3, None)),
                    read(5, 3),
                ],
            ),
        ];
        let histories = cases
            .iter()
            .map(|(_, rest)| [&[op(1, 2, Write(1))], &rest[..]].concat());
        let dir = tempfile::tempdir()?;
        let report =
            violations(&(0..).zip(histories).collect(), &dir.path().join("history"))?.join("\n");
        for (n, (is_valid, history)) in cases.iter().enumerate() {
            assert_ne!(
                report.contains(&format!("register {n}: Illegal")),
                *is_valid,
                "{history:?}"
            );
        }
        Ok(())
    }
}
