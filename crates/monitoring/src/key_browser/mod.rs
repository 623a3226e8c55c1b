//! The read-only key browser: pages of keys, pages of one value, plots of series, and memory by prefix.
//!
//! Contract: everything shown is the reply to a read command that the logged-in user sent to this server's
//! endpoint, which enforces ACLs and finds the shard leaders. A request cannot choose the commands, and their
//! number does not depend on the size of the database. No state is kept between requests.

mod error;
mod json;
mod list;
mod prefixes;
mod query;
mod series;
mod session;
mod summary;
mod text;
mod value;

pub(crate) use error::BrowseError;
pub(crate) use list::list_keys;
pub(crate) use prefixes::sample_prefixes;
pub(crate) use query::{BrowseQuery, QueryError};
pub(crate) use series::aggregate_series;
pub(crate) use session::{Login, UserSession};
pub(crate) use value::read_value;
