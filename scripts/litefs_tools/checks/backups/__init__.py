"""Checks backups, restores and branches from outside. `scripts/check-backup` runs them."""
