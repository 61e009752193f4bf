//! The writer and the restore together, with a model of a primary and a real directory.

mod clocks;
mod model;
mod restores;
mod rivals;
mod uploads;
