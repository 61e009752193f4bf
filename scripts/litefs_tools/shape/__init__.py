"""Checks and counts the Rust code. `scripts/shape` runs it."""
