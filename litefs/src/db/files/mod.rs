//! The files of a database: their paths, owners and contents.

pub(super) mod dirs;
pub(super) mod overwrite;
pub(crate) mod owner;
pub mod paths;
pub(super) mod view;
