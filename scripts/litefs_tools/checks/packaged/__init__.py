"""Applications as their makers package them: an image, a Compose file and a volume."""
