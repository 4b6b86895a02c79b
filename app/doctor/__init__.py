"""Checks a node as an operator would, and suggests fixes (`peerd doctor`)."""
