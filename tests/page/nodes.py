"""The tokens and the background load of the tests."""
import contextlib
import threading

ADMIN_TOKEN = "test-admin-token"
READER_TOKEN = "test-reader-token"
TOKENS = f"admin {ADMIN_TOKEN}\nread {READER_TOKEN}\n"


@contextlib.contextmanager
def repeating(pause, *actions):
    """Repeats each action on its own thread. Ignores errors, which are expected during a failover."""
    stop = threading.Event()

    def repeat(action, delay):
        stop.wait(delay)
        while not stop.wait(pause):
            with contextlib.suppress(OSError):
                action()

    threads = [
        threading.Thread(target=repeat, args=(action, pause * index / len(actions)))
        for index, action in enumerate(actions)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
