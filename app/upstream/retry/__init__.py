"""When a failed request to upstream is repeated, and when none is sent."""

from app.upstream.retry.attempts import attempts
from app.upstream.retry.backoff import Patience, Waiting
from app.upstream.retry.not_found import RecentFailures, is_unknown, needs_login

__all__ = ["Patience", "RecentFailures", "Waiting", "attempts", "is_unknown", "needs_login"]
