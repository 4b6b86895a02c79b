"""The command line.

Each module of `commands` is one command; it parses arguments, calls other packages and prints the result.

Exit codes: 0 success; 1 failure, with the reason on stderr; 2 invalid arguments.
"""

from app.cli.group import main

__all__ = ["main"]
