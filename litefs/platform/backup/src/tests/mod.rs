//! The writer and the restore together, with a model of a primary and a real directory.

mod clocks;
mod histories;
mod losses;
mod model;
mod restores;
mod rivals;
mod simulation;
mod take_overs;
mod uploads;
