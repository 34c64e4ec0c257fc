"""Fills in the placeholders of page.md, which have the form `{{name}}`."""

import functools
import math
import re
import sys
from pathlib import Path

from . import cloud, plots
from .results import Results, number
from .runner import Settings, log
from .sections import COMPARISON, SCALE
from .system import GIB, MIB

TEMPLATES = Path(__file__).parent
THROUGHPUT_SECTIONS = "strings", "connections", "replicas", "collections", "leaderboard", "bullmq", "mixed"
REDIS_PEERS = "Redis 7", "Redis 8", "Valkey"
DURABLE_PEERS = *REDIS_PEERS, "Redis, WAITAOF", "Kvrocks", "etcd", "cp"
# Smaller differences are within the noise of a shared machine.
THROUGHPUT_LOSS, COST_LOSS = 0.95, 1.5
# If the single-threaded load generator uses more than this fraction of a CPU, it may be the bottleneck.
GENERATOR_SATURATED = 0.9


def _table(header, rows, target="bench", align="--:"):
    if not rows:
        return f"Not measured. Run `make {target}`."
    lines = [header, ["---"] + [align] * (len(header) - 1), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _value(case, column, field, unit=1):
    figure = case.figure(column, field)
    return number(figure.median / unit) if figure else "failed" if case.failed(column) else ""


def _with_spread(case, column, field="rate"):
    text, figure = _value(case, column, field), case.figure(column, field)
    return f"{text} ±{figure.spread:.0%}" if figure else text


def _throughput(case, column):
    text = _with_spread(case, column) if column == "catstore" else _value(case, column, "rate")
    generator = case.figure(column, "generator_cpu")
    return text + ("†" if generator and generator.median > GENERATOR_SATURATED else "")


def _ratio(case, peer):
    ratio = case.ratio(peer)
    return "" if ratio is None else f"**{ratio:.2f}**"


def _pair(case, columns, field, unit=1):
    return " / ".join(_value(case, column, field, unit) or "-" for column in columns)


def _fastest_redis(case):
    return min(REDIS_PEERS, key=lambda peer: case.ratio(peer) or math.inf)


def _cloud_table(results):
    alone, fixed, many = (results.case("cloud", title) for title in ("1 client", "2,000 a second", "50 clients"))
    rows = [
        [server, loss, _value(alone, server, "p50_ms"), _value(fixed, server, "p50_ms")]
        + [_value(fixed, server, "p99_ms"), _throughput(many, server)]
        for server, loss in cloud.LOSSES.items()
        if server in many.columns
    ]
    header = ["Server", "A failover can lose", "1 client: median (ms)", "2,000 a second: median (ms)", "p99 (ms)"]
    return _table([*header, "50 clients: writes/s"], rows)


def _main_table(results):
    rows = [
        [case.title, _throughput(case, "catstore"), _ratio(case, _fastest_redis(case))]
        + [_throughput(case, peer) for peer in (_fastest_redis(case), "Kvrocks", "etcd")]
        for case in results.cases(*THROUGHPUT_SECTIONS)
    ]
    return _table(["Requests/s", "catstore", "Ratio to Redis", "Redis", "Kvrocks", "etcd"], rows)


def _cost_table(results):
    rows = [
        [case.title, *(_pair(case, ["catstore", _fastest_redis(case)], field) for field in ("cpu_us", "p99_ms"))]
        for case in results.headlines()
    ]
    return _table(["catstore / Redis", "Server CPU per request (µs)", "p99 latency (ms)"], rows)


def _disk_table(results):
    rows = [
        [case.title, _throughput(case, "catstore"), _throughput(case, "Kvrocks"), _ratio(case, "Kvrocks")]
        for case in results.cases("disk")
    ]
    return _table(["Requests/s", "catstore", "Kvrocks", "Ratio"], rows)


def _file_table(results):
    rows = [
        [f"`{case.title}`", _with_spread(case, "catstore"), _with_spread(case, "cp"), _ratio(case, "cp")]
        for case in results.cases("files")
    ]
    return _table(["MiB/s", "catstore", "`cp`", "Ratio"], rows)


def _footprint_table(results):
    sizes, restart = results.case("footprint", "Memory per key"), results.case("footprint", "Restart time")
    rows = [
        [server, _value(sizes, server, "empty_memory", MIB), _value(sizes, server, "memory_per_key")]
        + [_with_spread(restart, server, "seconds")]
        for server in sizes.columns
    ]
    return _table(["Server", "Memory when empty (MiB)", "Memory per key (bytes)", "Restart time (s)"], rows)


def _key_table(results):
    load, sizes, restart = (results.case("keys", title) for title in ("Load", "Memory per key", "Restart time"))
    cases = [results.case("keys", name + suffix) for suffix in ("", ", cold") for name in ("GET", "SET")]
    cells = {
        "Load (keys/s)": lambda keys: _value(load, keys, "rate"),
        **{f"{case.title} (requests/s)": functools.partial(_throughput, case) for case in cases},
        "Memory (MiB)": lambda keys: _value(sizes, keys, "memory", MIB),
        "Restart time (s)": lambda keys: _value(restart, keys, "seconds"),
    }
    rows = [[title, *map(cell, load.columns)] for title, cell in cells.items()] if load.columns else []
    return _table(["Keys", *(f"{int(keys):,}" for keys in load.columns)], rows, "bench-scale")


def _group_table(results):
    cases = results.cases("groups")
    counts = cases[0].columns if cases else []
    rows = [[case.title, *(_value(case, count, "rate") for count in counts)] for case in cases]
    header = [f"{count} group" + "s" * (count != "1") for count in counts]
    return _table(["Requests/s", *header], rows, "bench-scale")


def _losses_of(case):
    """Yields `(cause, how many times worse, description)` for each metric where a durable server beats catstore."""
    title = case.title + ", in three zones" * (case.section == "cloud")
    if case.failed("catstore"):
        yield "failures", 0, title
    for field in "rate", "memory_per_key", "seconds", "p99_ms":
        cause = "latency" if field == "p99_ms" else case.cause
        ratios = {peer: ratio for peer in DURABLE_PEERS if (ratio := case.ratio(peer, field)) is not None}
        if not ratios:
            continue
        peer = (min if field == "rate" else max)(ratios, key=ratios.get)
        if field == "rate" and ratios[peer] < THROUGHPUT_LOSS:
            yield cause, 1 / ratios[peer], f"{title} ({ratios[peer]:.2f}x {peer})"
        elif field != "rate" and ratios[peer] > COST_LOSS:
            yield cause, ratios[peer], f"{title} ({number(ratios[peer])}x {peer})"


def _losses(results):
    cases = [case for case in results.cases(*results.sections) if case.cause]
    losses = [loss for case in cases for loss in _losses_of(case)]
    parts = re.split(r"^## (\S+)\n", (TEMPLATES / "explanations.md").read_text(), flags=re.MULTILINE)
    explanations = dict(zip(parts[1::2], parts[2::2]))
    if unexplained := {cause for cause, *_ in losses} - explanations.keys():
        sys.exit(f"bench: explanations.md has no entry for {', '.join(unexplained)}")
    items = []
    for cause, explanation in explanations.items():
        if found := [loss for loss in losses if loss[0] == cause]:
            text = "\n  ".join(explanation.strip().splitlines())
            count = f"Worst of {len(found)} cases: " if len(found) > 1 else "One case: "
            items.append(f"- {text}\n  {count}{max(found)[2]}.")
    return "\n".join(items) or "None in this run."


def _versions(results):
    servers = {label: server for section in results.sections.values() for label, server in section["servers"].items()}
    notes = {"Kvrocks": "`--rocksdb.write_options.sync yes --workers 16`"}
    names = "catstore", *REDIS_PEERS, "Kvrocks", "etcd"
    versions = [(name, servers[name]["version"]) for name in names if name in servers]
    listed = [f"{name.rstrip(' 78')} {version}" + f" ({notes.get(name)})" * (name in notes) for name, version in versions]
    return f"The versions are {', '.join(listed)}.\nTheir other options are in [servers.py](../benches/compare/servers.py)."


def _distinct(results, field):
    return " and ".join(sorted({section[field] for section in results.sections.values()}))


def _size(size):
    return f"{size / GIB:.3g} GiB" if size >= GIB else f"{size / MIB:.3g} MiB"


def _placeholders(results):
    def settings(name):
        return Settings(**results.sections.get(name, {}).get("settings", {}))

    disk = settings("disk")
    warning = "**These figures are from a smoke test and are not meaningful. Run `make bench` to replace them.**\n\n"
    return {
        "warning": warning if results.is_smoke_test else "",
        "date": _distinct(results, "date"),
        "machine": _distinct(results, "machine"),
        "rounds": str(settings("strings").rounds),
        "seconds": f"{settings('strings').seconds:g}",
        "keys": f"{settings('strings').keys:,}",
        "memory_limit": _size(disk.memory_limit),
        "disk_data": _size(disk.memory_limit * disk.data_to_memory_ratio),
        "file_size": _size(settings("files").file_size),
        "footprint_keys": f"{settings('footprint').footprint_keys:,}",
        "worker_cpu_share": f"{settings('groups').worker_cpu_share:.1%}",
        "sync_ms": f"{cloud.SYNC_US / 1000:g}",
        "round_trip_ms": f"{cloud.ROUND_TRIP_US / 1000:g}",
        "cloud_table": _cloud_table(results),
        "main_table": _main_table(results),
        "cost_table": _cost_table(results),
        "disk_table": _disk_table(results),
        "file_table": _file_table(results),
        "footprint_table": _footprint_table(results),
        "key_table": _key_table(results),
        "group_table": _group_table(results),
        "losses": _losses(results),
        "versions": _versions(results),
    }


def write(results_dir, output_dir):
    """Writes performance.md and its plots."""
    names = [section.__name__ for section in COMPARISON + SCALE]
    results = Results(results_dir, names)
    if not results.sections:
        sys.exit(f"bench: there are no results in {results_dir}; run `make bench`")
    if missing := [name for name in names if name not in results.sections]:
        log(f"warning: these sections have not been measured: {' '.join(missing)}")
    if len({section["binary"]["modified"] for section in results.sections.values()}) > 1:
        log("warning: the sections were measured with different builds of catstore")
    output_dir.mkdir(parents=True, exist_ok=True)
    values = _placeholders(results) | {f"{name}_plot": text for name, text in plots.write(results, output_dir).items()}
    page = re.sub(r"\{\{(\w+)\}\}", lambda match: values[match[1]], (TEMPLATES / "page.md").read_text())
    (output_dir / "performance.md").write_text(page)
    log(f"wrote {output_dir / 'performance.md'}")
