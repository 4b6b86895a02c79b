"""A clock for code that gets its clock as an argument. virtual_time.py has one for the event loop."""


class Clock:
    """Advances only when a test changes `now`, or by `sleep`, which does not wait. `pauses` lists those sleeps."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now
        self.pauses: list[float] = []

    def __call__(self) -> float:
        return self.now

    async def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.now += seconds
