"""Checks of a built litefs from outside, with real programs. Each has a command in scripts/."""
