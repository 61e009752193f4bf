"""The parts of scripts/check-calls."""
