//! `filter=` expressions: Consul's documented grammar over the objects that an endpoint answers.
//!
//! Owns parsing, the check against the fields that an endpoint has ([`Schema`]), and evaluation over an
//! object as it goes out as JSON. Invariant: a filter that was made cannot fail on an object, only
//! match it or not. It does not know where objects come from.

mod evaluate;
mod lex;
mod parse;
mod schema;
#[cfg(test)]
mod tests;

use serde_json::Value;

pub use schema::{CHECK, HEALTH, MEMBER, NODE, NODE_SERVICE, SERVICE_NODE, Schema};

use schema::{Bound, bind};

/// Longest expression: a request line of that length is refused by most servers already.
const EXPRESSION_BYTES_MAX: usize = 64 << 10;

/// Memory of one compiled `matches` pattern with its caches.
const PATTERN_BYTES: usize = 256 << 10;

/// An upper estimate of the memory that a filter takes once it is compiled.
pub(crate) fn memory_estimate(expression: &str) -> usize {
    let patterns = expression.to_ascii_lowercase().matches("matches").count();
    32 * expression.len() + patterns * PATTERN_BYTES
}

/// A filter that fits the objects of an endpoint.
#[derive(Debug)]
pub struct Filter {
    root: Bound,
}

/// Why an expression is no filter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// It is no expression.
    #[error("Failed to parse filter expression at column {column}: {problem}")]
    Syntax {
        /// Where, in characters from 1.
        column: usize,
        /// What is wrong.
        problem: String,
    },
    /// It asks for what the objects do not have, or in a way that does not fit.
    #[error("Failed to create filter: {problem} (at column {column})")]
    Selector {
        /// Where, in characters from 1.
        column: usize,
        /// What is wrong.
        problem: String,
    },
}

impl FilterError {
    /// Whether it is the expression's form that is wrong: 400 where the other is 500.
    pub fn is_syntax(&self) -> bool {
        match self {
            Self::Syntax { .. } => true,
            Self::Selector { .. } => false,
        }
    }
}

impl Filter {
    /// Reads an expression for objects that have the fields of `schema`.
    ///
    /// # Errors
    /// [`FilterError`], naming the place.
    pub fn new(expression: &str, schema: &'static Schema) -> Result<Self, FilterError> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(FilterError::Syntax {
                column: EXPRESSION_BYTES_MAX,
                problem: format!("longer than {EXPRESSION_BYTES_MAX} bytes"),
            });
        }
        let parsed = parse::expression(expression)?;
        Ok(Self {
            root: bind(parsed, schema)?,
        })
    }

    /// Whether an object, as it goes out, is what was asked for.
    pub fn matches(&self, object: &Value) -> bool {
        evaluate::matches(&self.root, object)
    }
}
