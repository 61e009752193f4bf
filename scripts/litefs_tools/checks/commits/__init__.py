"""The programs of scripts/check-commits."""
