"""Checks what monitoring tools read from a node: metrics, traces and the OpenAPI document."""
