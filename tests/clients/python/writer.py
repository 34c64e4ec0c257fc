"""The Python clients of writers.py, which describes their output. Usage: writer.py LIBRARY standalone|cluster PORT..."""

import asyncio
import itertools
import select
import sys

library, mode, *ports = sys.argv[1:]
addresses = [("127.0.0.1", int(port)) for port in ports]


async def write_until_input_ends(increment):
    for number in itertools.count():
        if select.select([sys.stdin], [], [], 0)[0]:
            return
        try:
            await increment(f"{library}:{number}")
            print("ok", flush=True)
        except Exception as error:
            print(ascii(error).replace("\n", " "), flush=True)
        await asyncio.sleep(0.05)


async def redis_py():
    import redis

    if mode == "cluster":
        client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in addresses])
    else:
        client = redis.Redis(*addresses[0])
    await write_until_input_ends(lambda key: asyncio.to_thread(client.incr, key))


async def valkey_glide():
    import glide

    # The default is standard output.
    glide.Logger.set_logger_config(glide.LogLevel.OFF)
    nodes = [glide.NodeAddress(*address) for address in addresses]
    if mode == "cluster":
        # That suite accepts no error during a migration, and the default timeout is 250 ms.
        settings = glide.GlideClusterClientConfiguration(nodes, request_timeout=5000)
        client = await glide.GlideClusterClient.create(settings)
    else:
        client = await glide.GlideClient.create(glide.GlideClientConfiguration(nodes))
    await write_until_input_ends(client.incr)
    await client.close()


async def streaq():
    """Adds a task for each write. A worker in the same process increments the key."""
    import coredis
    from streaq import Worker

    def create_worker():
        worker = Worker(redis_url=f"redis://127.0.0.1:{ports[0]}")

        @worker.task
        async def increment(key):
            await worker.redis.incr(key)

        return worker, increment

    async def supervise():
        # As with Redis, a worker exits if it loses its connection during a pipeline.
        while True:
            try:
                return await create_worker()[0].run_async()
            except* coredis.exceptions.ConnectionError:
                print("streaq: restarting the worker", file=sys.stderr)

    producer, task = create_worker()
    async with producer, asyncio.TaskGroup() as group:
        supervisor = group.create_task(supervise())
        await write_until_input_ends(task.enqueue)
        while await producer.queue_size():
            await asyncio.sleep(0.2)
        supervisor.cancel()


asyncio.run({"redis-py": redis_py, "valkey-glide": valkey_glide, "streaq": streaq}[library]())
