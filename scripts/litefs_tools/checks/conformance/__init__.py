"""Compares what programs do in a plain directory and in the mount."""
