"""The parts of scripts/conformance-replicas."""
