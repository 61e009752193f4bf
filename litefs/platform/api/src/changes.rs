//! `GET /v1/changes`: the changed rows of a database, as server-sent events.
//!
//! | module | job |
//! |---|---|
//! | `listener` | the place of one listener among the events |
//! | `backlog` | the recent events of a database, which its listeners share |
//! | `event` | one event, and its text |

mod backlog;
mod event;
mod listener;
#[cfg(test)]
mod tests;

pub use self::backlog::{Backlog, Subscription};
pub use self::event::{Between, Event};
pub use self::listener::Listener;
use litefs_rpc::error::NodeError;

/// The path of the route.
pub const PATH: &str = "/v1/changes";
const MAX_TABLE_COUNT: usize = 256;

/// Reads the list of tables. Each name costs its listener memory, and time for each event.
pub fn table_names(list: &str) -> Result<Vec<String>, NodeError> {
    let names = list
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty());
    let names: Vec<&str> = names.take(MAX_TABLE_COUNT + 1).collect();
    if names.len() > MAX_TABLE_COUNT {
        return Err(NodeError::BadValue {
            what: format!("`tables` has more than {MAX_TABLE_COUNT} names"),
            remedy: "name fewer tables, or leave `tables` out to hear of all".to_owned(),
        });
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}
