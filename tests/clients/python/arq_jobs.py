"""Tests an immediate, a deferred and a retried job with arq."""

import asyncio

import arq
from arq.connections import RedisSettings
from support import RUN_ID, URL


async def add(context, left, right):
    return left + right


async def flaky(context):
    if context["job_try"] == 1:
        raise arq.Retry(defer=0.2)
    return "second attempt"


async def main():
    settings, queue = RedisSettings.from_dsn(URL), f"arq:{RUN_ID}"
    pool = await arq.create_pool(settings, default_queue_name=queue)
    jobs = [
        await pool.enqueue_job("add", 2, 3),
        await pool.enqueue_job("add", 1, 1, _defer_by=0.5),
        await pool.enqueue_job("flaky"),
    ]
    worker = arq.Worker([add, flaky], queue_name=queue, redis_settings=settings, burst=True, poll_delay=0.1)
    await worker.main()
    assert [await job.result(30) for job in jobs] == [5, 2, "second attempt"]
    await worker.close()


asyncio.run(main())
