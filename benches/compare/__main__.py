"""The command-line interface. Run it from the repository root, as `python3 -m benches.compare`."""

import argparse
import os
import resource
import signal
import sys
import time
from pathlib import Path

from tests.harness import ROOT

from . import sections
from .runner import QUICK, Runner, Settings, log
from .servers import CATSTORE
from .system import Failure, Unsupported

SECTIONS = {section.__name__: section for section in sections.COMPARISON + sections.SCALE}
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python3 -m benches.compare")
    commands = parser.add_subparsers(dest="command", required=True)
    measure = commands.add_parser(
        "measure",
        help="run sections and save their results in target/bench",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="sections:\n"
        + "".join(f"  {name:12} {section.__doc__}\n" for name, section in SECTIONS.items())
        + "\nCATSTORE_BIN selects the binary (default: target/release/catstore).",
    )
    measure.add_argument("sections", nargs="*", metavar="SECTION", help="default: all except keys and groups")
    report = commands.add_parser("report", help="write performance.md and its plots from the saved results")
    report.add_argument("--output", type=Path, help="directory (default: docs, or target/bench/quick with --quick)")
    for command in measure, report:
        command.add_argument("--quick", action="store_true", help="smoke test mode; uses target/bench/quick")
    arguments = parser.parse_args()
    for name in getattr(arguments, "sections", []):
        if name not in SECTIONS:
            measure.error(f"unknown section {name}; choose from {', '.join(SECTIONS)}")
    return arguments


def stop(number, _frame):
    """Raises `SystemExit` so that cleanup handlers run, and ignores further signals so that they can finish."""
    for other in STOP_SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    log("interrupted; cleaning up")
    sys.exit(128 + number)


def measure(selected, settings, results_dir):
    """Runs the sections and returns the exit status. A failure does not stop the other sections."""
    if not os.access(CATSTORE, os.X_OK):
        sys.exit(f"bench: cannot run {CATSTORE}; run `make build` or set CATSTORE_BIN")
    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    failed = []
    for section in selected:
        name, started = section.__name__, time.monotonic()
        log(f"== {name}")
        try:
            with Runner(name, settings, results_dir) as runner:
                section(runner)
            if runner.failed:
                failed.append(name)
        except Unsupported as reason:
            log(f"skipped: {reason}")
        except (Failure, OSError) as error:
            log(f"error: {error}")
            failed.append(name)
        log(f"{name} took {time.monotonic() - started:.0f} s")
    if failed:
        log(f"error: repeat the sections that failed with `make bench SECTIONS='{' '.join(failed)}'`")
    return 1 if failed else 0


def main():
    arguments = parse_arguments()
    results_dir = ROOT / ("target/bench/quick" if arguments.quick else "target/bench")
    if arguments.command == "measure":
        selected = [SECTIONS[name] for name in arguments.sections] or sections.COMPARISON
        return measure(selected, QUICK if arguments.quick else Settings(), results_dir)
    # Imported here, because measuring does not need matplotlib.
    from . import report

    return report.write(results_dir, arguments.output or (results_dir if arguments.quick else ROOT / "docs"))


sys.exit(main())
