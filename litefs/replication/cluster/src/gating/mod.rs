//! The steps between a gated commit and the response that shows it (adr/0019).
//!
//! | step | module | what happens |
//! |---|---|---|
//! | 1. hold | `proxy::hold` | the proxy has read bytes from the program, and asks for a mark |
//! | 2. mark | [`marks`] | all commits are captured, and the mark notes the last of each database |
//! | 3. copy | `db::replica::queue` | each replica syncs the range, hides it, and acknowledges it |
//! | 4. count | [`confirmer`] | the primary syncs its log, and finds what a majority has |
//! | 5. release | `db::gate` | the database's `Gate` releases the marks up to there |
//!
//! The response to a far voter leaves after step 2, and waits on that voter ([`early`]).

pub(super) mod confirmer;
pub mod early;
pub mod marks;
