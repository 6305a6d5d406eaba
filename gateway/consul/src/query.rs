//! Prepared queries: what they say, how a name finds one, and what the replica answers for it.
//!
//! Owns definitions and their rules, templates, the index of all queries that is kept in step with the
//! replica, and execution. Invariant: an execution asks nobody: it reads the catalog, the regions' order
//! and nothing else, so no region's silence costs time. It knows no HTTP and no DNS.

pub mod definition;
mod execute;
mod index;
mod template;

pub use definition::{Definition, DefinitionError};
pub(crate) use execute::shuffle;
pub use execute::{QueryOptions, QueryResult, Near, StaleRegion, StalePolicy, StaleOutcome, candidate_regions, execute};
pub(crate) use index::is_uuid;
pub use index::{Prepared, QuerySet, ResolveError, Resolved};
pub use template::{Names, Rendered, Template};
