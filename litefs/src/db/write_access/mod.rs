//! Grants and revokes the right to write a database while programs have it open.
//!
//! | module | job |
//! |---|---|
//! | `revoke`, `grant` | take and release SQLite's write locks |
//! | `loan` | lets another node write the database |
//! | `empty_file` | a database that has no pages yet |
//! | `cut_off` | programs that never release their locks |
//! | `lockless` | programs that take no POSIX locks |
//! | `unopened` | a file that litefs cannot open |

pub mod cut_off;
pub(super) mod empty_file;
pub(super) mod grant;
pub(super) mod loan;
pub(super) mod lockless;
pub(super) mod revoke;
pub(super) mod unopened;
