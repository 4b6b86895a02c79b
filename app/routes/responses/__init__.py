"""Sends content as HTTP responses: ranges, conditions, and a short path for repeated requests."""
