"""The suites that are written in Python. Run one from the root of the repository, as `python3 -m tests.AREA.NAME`."""
