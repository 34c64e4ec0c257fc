"""Runs the pipeline and lock tests of redis-py. Usage: redis_py_tests.py REDIS_PY_SOURCE_DIR"""

import os
import sys

import pytest

# Maps each skipped test to the unsupported feature that it uses.
SKIPPED_TESTS = {
    "test_watch_exec_no_unwatch": "MONITOR",
    "test_watch_reset_unwatch": "MONITOR",
    "test_exec_error_in_pipeline_redacts_credentials": "ACL",
}


class SkipUnsupported:
    """Deselects tests by exact name, because pytest's --deselect matches prefixes."""

    @staticmethod
    def pytest_collection_modifyitems(items):
        assert SKIPPED_TESTS.keys() <= {item.name for item in items}, "SKIPPED_TESTS names an unknown test"
        items[:] = [item for item in items if item.name not in SKIPPED_TESTS]


os.chdir(sys.argv[1])
url = f"redis://{os.environ['CATSTORE_ADDRESS']}/0"
options = ["-q", "-p", "no:cacheprovider", "-p", "no:warnings", "--tb=short", "--timeout=60", "--redis-url", url]
sys.exit(pytest.main([*options, "tests/test_pipeline.py", "tests/test_lock.py"], plugins=[SkipUnsupported()]))
