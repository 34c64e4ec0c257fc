"""Fills in the placeholders of page.md, which have the form `{{name}}`.

A chapter is rewritten if all of its sections have results. Otherwise its text, its plot and its losses stay as they are
in docs/performance.md.
"""

import math
import re
import statistics
import sys
from pathlib import Path

from tests.harness import ROOT

from . import cloud, plots
from .results import Results, number
from .runner import Settings, log
from .system import GIB, MIB

TEMPLATES = Path(__file__).parent
# The headings in page.md, and the sections that they report.
CHAPTERS = {
    "Three replicas in three zones": ["cloud"],
    "Reads in three zones": ["cloud_reads"],
    "Jobs in three zones": ["cloud_jobs"],
    "A steady run": ["steady"],
    "Strings on one machine": ["strings", "connections", "replicas", "mixed"],
    "Collections and scripts": ["collections", "leaderboard", "bullmq"],
    "Every command": ["wide"],
    "Data larger than memory": ["disk", "files"],
    "Memory and restart time": ["footprint"],
    "Restoring a backup": ["restore"],
    "Replacing a lost disk": ["lost_disk"],
    "Scale": ["keys", "groups"],
}
# Cases that are in a plot, or resemble another row. They still count as losses.
UNLISTED = re.compile(r"KiB|connection|^(GET .* replicas|INCR|YCSB A|HGET|ZRANGEBYSCORE|SADD|PFADD|ZADD$|ZADD with)")
LATENCIES = {"p50_ms": "median", "p99_ms": "p99", "p999_ms": "p99.9", "max_ms": "maximum"}
REDIS_PEERS = "Redis 7", "Redis 8", "Valkey"
DURABLE_PEERS = *REDIS_PEERS, "Redis, WAITAOF", "Redis, always", "Kvrocks", "etcd", "cp"
# Smaller differences are within the noise of a shared machine.
THROUGHPUT_LOSS, COST_LOSS = 0.95, 1.5
# If the single-threaded load generator uses more than this fraction of a CPU, it may be the bottleneck.
GENERATOR_SATURATED = 0.9


def _table(header, rows):
    lines = [header, ["---"] + ["--:"] * (len(header) - 1), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _value(case, column, field):
    figure = case.figure(column, field)
    return number(figure.median) if figure else "failed" if case.failed(column) else ""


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


def _read_table(results):
    servers, fields = ["catstore", "Redis, usual"], ["p50_ms", "p99_ms"]
    rows = [
        [case.title, *(_value(case, server, field) for field in fields for server in servers)]
        for case in results.cases("cloud_reads")
    ]
    return _table(["Latency (ms)", *(f"{server}: {LATENCIES[field]}" for field in fields for server in servers)], rows)


def _job_table(results):
    case = results.case("cloud_jobs", "BullMQ, jobs/s")
    fields = {"p99_ms": "Adding a job: p99 (ms)", "rounds": "Rounds of consensus per job", "cpu_us": "CPU per job (µs)"}
    rows = [
        [server, _throughput(case, server), *(_value(case, server, field) for field in fields)]
        for server in case.columns
    ]
    return _table(["Server", "Jobs/s", *fields.values()], rows)


def _steady_table(results):
    case, rows = results.case("steady", "Steady writes"), []
    for server in case.columns:
        behind = case.figure(server, "behind_after")
        note = f" (fell behind; stopped after {behind.median:.0f} s)" if behind else ""
        rows.append([server + note, *(_value(case, server, field) for field in (*LATENCIES, "cpu_us"))])
    return _table(["Latency (ms)", *LATENCIES.values(), "Leader's CPU per write (µs)"], rows)


def _throughput_table(results, chapter, others):
    rows = [
        [case.title, _throughput(case, "catstore"), _ratio(case, _fastest_redis(case))]
        + [_throughput(case, peer) for peer in (_fastest_redis(case), *others)]
        for case in results.cases(*CHAPTERS[chapter])
        if not UNLISTED.search(case.title)
    ]
    return _table(["Requests/s", "catstore", "Ratio to Redis", "Redis", *others], rows)


def _wide_cases(results):
    """Returns the ratio of the CPU times with each case, worst first."""
    ratios = [(case.ratio("Redis 8", "cpu_us"), case) for case in results.cases("wide")]
    return sorted((item for item in ratios if item[0]), key=lambda item: -item[0])


def _wide_summary(results):
    ratios = [ratio for ratio, _ in _wide_cases(results)]
    if not ratios:
        return ""
    seed = results.case("wide", "Seed").figure("seed", "seed").median
    return (
        f"With `SEED={seed}`, the median ratio of {len(ratios)} cases is **{statistics.median(ratios):.1f}**; "
        f"{sum(ratio > 5 for ratio in ratios)} are above 5, and {sum(ratio > 20 for ratio in ratios)} above 20."
    )


def _wide_table(results):
    rows = []
    for is_common in True, False:
        worst = {}
        for ratio, case in _wide_cases(results):
            if case.figure("catstore", "is_common").median == is_common:
                setting, commands = case.title.split(": ", 1)
                timed = re.sub(r"^\(.*?\) ", "", commands)
                times = [_value(case, server, "cpu_us") for server in ("catstore", "Redis 8")]
                worst.setdefault(timed.split()[0], [f"{setting}: `{timed}`", *times, f"**{number(ratio)}**"])
        rows += list(worst.values())[:5]
    return _table(["CPU time (µs)", "catstore", "Redis 8", "Ratio"], rows)


def _seconds_table(results, section):
    cases = results.cases(section)
    servers = cases[0].columns if cases else []
    rows = [[case.title, *(_value(case, server, "seconds") for server in servers)] for case in cases]
    return _table(["Seconds", *servers], rows)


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


def _mebibytes(case, server):
    figure = case.figure(server, "memory")
    return number(figure.median / MIB) if figure else ""


def _footprint_table(results):
    sizes = [case for case in results.cases("footprint") if case.cause == "memory"]
    restart = results.case("footprint", "Restart time")
    rows = [
        [server, *(_mebibytes(size, server) for size in sizes), _with_spread(restart, server, "seconds")]
        for server in restart.columns
    ]
    return _table(["Server", *(f"{size.title} (MiB)" for size in sizes), "Restart time (s)"], rows)


def _restart_at_scale(results):
    case = results.case("keys", "Restart time")
    return ", ".join(f"{_value(case, keys, 'seconds')} s with {int(keys):,} keys" for keys in case.columns)


def _losses_of(case):
    """Yields `(cause, how many times worse, description)` for each metric where a durable server beats catstore."""
    if case.failed("catstore") or case.figure("catstore", "behind_after"):
        yield "failures", 0, case.title
    # Only the steady run is long enough for the whole distribution, and has the same rate for all servers.
    fields = [*LATENCIES, "cpu_us"] if case.section == "steady" else ["rate", "memory", "seconds", "p99_ms"]
    for field in fields:
        cause = "latency" if field in LATENCIES else case.cause
        title = f"{case.title}, {LATENCIES[field]}" if field in LATENCIES else case.title
        ratios = {peer: ratio for peer in DURABLE_PEERS if (ratio := case.ratio(peer, field)) is not None}
        if not ratios:
            continue
        peer = (min if field == "rate" else max)(ratios, key=ratios.get)
        if field == "rate" and ratios[peer] < THROUGHPUT_LOSS:
            yield cause, 1 / ratios[peer], f"{title} ({ratios[peer]:.2f}x {peer})"
        elif field != "rate" and ratios[peer] > COST_LOSS:
            yield cause, ratios[peer], f"{title} ({number(ratios[peer])}x {peer})"


def _chapter_losses(results, chapter):
    """Returns an item of a list, or nothing if the chapter has no losses."""
    cases = [case for case in results.cases(*CHAPTERS[chapter]) if case.cause]
    losses = [loss for case in cases for loss in _losses_of(case)]
    parts = re.split(r"^## (\S+)\n", (TEMPLATES / "explanations.md").read_text(), flags=re.MULTILINE)
    explanations = dict(zip(parts[1::2], parts[2::2]))
    if unexplained := {cause for cause, *_ in losses} - explanations.keys():
        sys.exit(f"bench: explanations.md has no entry for {', '.join(unexplained)}")
    items = []
    for cause, explanation in explanations.items():
        if found := [loss for loss in losses if loss[0] == cause]:
            items.append(f"  - {' '.join(explanation.split())} {max(found)[2]}.\n")
    return f"- {chapter}\n{''.join(items)}" if items else ""


def _losses(results, measured, previous):
    kept = {item[1]: item[0] for item in re.finditer(r"^- (.+)\n(?:  .+\n)+", previous, flags=re.MULTILINE)}
    items = [_chapter_losses(results, name) if name in measured else kept.get(name, "") for name in CHAPTERS]
    return "".join(items).strip() or "None in this run."


def _versions(results):
    servers = results.sections.get("strings", {}).get("servers", {})
    return ", ".join(f"{name.rstrip(' 78')} {server['version']}" for name, server in servers.items())


def _origin(results, chapter):
    sections = [results.sections[name] for name in CHAPTERS[chapter]]
    return "; ".join(sorted({f"{section['date']}, {section['machine']}" for section in sections}))


def _size(size):
    return f"{size / GIB:.3g} GiB" if size >= GIB else f"{size / MIB:.3g} MiB"


def _placeholders(results):
    def settings(name):
        return Settings(**results.sections.get(name, {}).get("settings", {}))

    disk = settings("disk")
    warning = "**These figures are from a smoke test and are not meaningful. Run `make bench` to replace them.**\n\n"
    return {
        "warning": warning if results.is_smoke_test else "",
        "rounds": str(settings("strings").rounds),
        "keys": f"{settings('strings').keys:,}",
        "memory_limit": _size(disk.memory_limit),
        "disk_data": _size(disk.memory_limit * disk.data_to_memory_ratio),
        "file_size": _size(settings("files").file_size),
        "footprint_keys": f"{settings('footprint').footprint_keys[0]:,}",
        "worker_cpu_share": f"{settings('groups').worker_cpu_share:.1%}",
        "steady_minutes": f"{settings('steady').steady_seconds / 60:g}",
        "steady_rate": f"{settings('steady').steady_rate:,}",
        "restore_keys": f"{settings('restore').restore_keys:,}",
        "lost_disk_keys": f"{settings('lost_disk').lost_disk_keys:,}",
        "sync_ms": f"{cloud.SYNC_US / 1000:g}",
        "round_trip_ms": f"{cloud.ROUND_TRIP_US / 1000:g}",
        "cloud_table": _cloud_table(results),
        "read_table": _read_table(results),
        "job_table": _job_table(results),
        "steady_table": _steady_table(results),
        "string_table": _throughput_table(results, "Strings on one machine", ["Kvrocks", "etcd"]),
        "collection_table": _throughput_table(results, "Collections and scripts", ["Kvrocks"]),
        "wide_summary": _wide_summary(results),
        "wide_table": _wide_table(results),
        "disk_table": _disk_table(results),
        "file_table": _file_table(results),
        "footprint_table": _footprint_table(results),
        "restore_table": _seconds_table(results, "restore"),
        "lost_disk_table": _seconds_table(results, "lost_disk"),
        "restart_at_scale": _restart_at_scale(results),
        "versions": _versions(results),
    }


def _chapters(page):
    """Maps each heading to its chapter, which includes the heading."""
    return {text.partition("\n")[0].lstrip("# "): text for text in re.split(r"^(?=## )", page, flags=re.MULTILINE)}


def _measured_chapters(results_dir):
    measured = []
    for chapter, sections in CHAPTERS.items():
        saved = Results(results_dir, sections).sections
        if missing := [name for name in sections if name not in saved]:
            log(f"keeping the chapter '{chapter}'; to replace it, run `make bench SECTIONS='{' '.join(missing)}'`")
        else:
            measured.append(chapter)
    return measured


def write(results_dir, output_dir):
    """Writes performance.md and its plots."""
    measured = _measured_chapters(results_dir)
    results = Results(results_dir, [name for chapter in measured for name in CHAPTERS[chapter]])
    if len({section["binary"]["modified"] for section in results.sections.values()}) > 1:
        log("warning: the sections were measured with different builds of catstore")
    output_dir.mkdir(parents=True, exist_ok=True)
    values = _placeholders(results) | {f"{name}_plot": text for name, text in plots.write(results, output_dir).items()}
    previous = (ROOT / "docs/performance.md").read_text()
    values["losses"] = _losses(results, measured, previous)
    page = ""
    for chapter, template in _chapters((TEMPLATES / "page.md").read_text()).items():
        if chapter in measured:
            values["origin"] = f"*{_origin(results, chapter)}.*"
        elif chapter in CHAPTERS:
            template = _chapters(previous).get(chapter, "")
        page += re.sub(r"\{\{(\w+)\}\}", lambda match: values[match[1]], template)
    (output_dir / "performance.md").write_text(page)
    log(f"wrote {output_dir / 'performance.md'}")
