"""Where requests may go, through which proxy, and which certificates are trusted there."""
