"""The parts of check-openapi and check-traces."""
