"""When a failed request to upstream is repeated, and when none is sent."""

from app.upstream.retry.attempts import attempts
from app.upstream.retry.backoff import RetryBudget, RetryPolicy
from app.upstream.retry.not_found import RecentFailures, is_unknown, needs_login

__all__ = ["RecentFailures", "RetryBudget", "RetryPolicy", "attempts", "is_unknown", "needs_login"]
