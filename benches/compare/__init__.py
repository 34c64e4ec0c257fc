"""Compares catstore with Redis, Kvrocks and etcd, and writes docs/performance.md.

    sections.py      what is measured
    runner.py        interleaved rounds, and the JSON files that hold their results
    workloads.py     load generators, and the checks that their requests succeeded
    servers.py       the configuration and lifecycle of each server
    cloud.py         three replicas in simulated zones, and writes at a fixed rate
    backups.py       how each server is backed up and restored
    wide.py          the CPU time of the cases in wide.txt, whose commands wide_inputs.py draws
    driver.py        a closed-loop driver for Redis connections
    system.py        processes, cgroups and resource usage
    results.py       medians of the saved results
    report.py        fills in page.md, using the text in explanations.md
    plots.py         the plots; only this module needs a package outside the standard library
"""
