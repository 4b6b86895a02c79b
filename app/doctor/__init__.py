"""Checks a node as an operator would, and suggests fixes (`peerd doctor`)."""

from app.doctor.finding import Finding, Severity

__all__ = ["Finding", "Severity"]
