from concurrent.futures import ThreadPoolExecutor

from app.concurrency.thread_buffer import ThreadBuffer


def test_each_thread_reuses_its_own_buffer() -> None:
    buffer = ThreadBuffer(10)
    with ThreadPoolExecutor(1) as thread:
        first, second = (thread.submit(lambda: buffer.view).result() for _ in range(2))
    assert first is second
    assert buffer.view is not first
    assert len(buffer.view) == len(first) == 10
