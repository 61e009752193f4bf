"""Checks the dashboard in a real Chromium. scripts/check-dashboard runs these modules."""
